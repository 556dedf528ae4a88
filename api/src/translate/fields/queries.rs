//! The rows of the query parameters of every served route, in the order of the API document. Routes
//! that are not served refuse every request, so they need no rows.

use super::Default::Text;
use super::Field;
use super::Rule::{Honoured, Never};

/// Over either kind of connection.
const ATTACH: &[Field] = &[
    Field("detachKeys", Honoured),
    Field("logs", Honoured),
    Field("stream", Honoured),
    Field("stdin", Honoured),
    Field("stdout", Honoured),
    Field("stderr", Honoured),
];

/// By method and path as in the document.
pub const QUERIES: &[(&str, &[Field])] = &[
    (
        "GET /containers/json",
        &[
            Field("all", Honoured),
            Field("limit", Honoured),
            Field("size", Honoured),
            Field("filters", Honoured),
        ],
    ),
    ("POST /containers/create", &[Field("name", Honoured), Field("platform", Honoured)]),
    ("GET /containers/{id}/json", &[Field("size", Honoured)]),
    (
        "GET /containers/{id}/logs",
        &[
            Field("follow", Honoured),
            Field("stdout", Honoured),
            Field("stderr", Honoured),
            Field("since", Honoured),
            Field("until", Honoured),
            Field("timestamps", Honoured),
            Field("tail", Honoured),
            Field("details", Honoured),
        ],
    ),
    ("POST /containers/{id}/resize", &[Field("h", Honoured), Field("w", Honoured)]),
    ("POST /containers/{id}/start", &[Field("detachKeys", Honoured)]),
    ("POST /containers/{id}/stop", &[Field("signal", Honoured), Field("t", Honoured)]),
    ("POST /containers/{id}/restart", &[Field("signal", Honoured), Field("t", Honoured)]),
    ("POST /containers/{id}/kill", &[Field("signal", Honoured)]),
    ("POST /containers/{id}/attach", ATTACH),
    ("GET /containers/{id}/attach/ws", ATTACH),
    ("GET /containers/{id}/top", &[Field("ps_args", Honoured)]),
    ("GET /containers/{id}/changes", &[]),
    ("GET /containers/{id}/stats", &[Field("stream", Honoured), Field("one-shot", Honoured)]),
    ("POST /containers/{id}/pause", &[]),
    ("POST /containers/{id}/unpause", &[]),
    ("POST /containers/{id}/rename", &[Field("name", Honoured)]),
    ("HEAD /containers/{id}/archive", &[Field("path", Honoured)]),
    ("GET /containers/{id}/archive", &[Field("path", Honoured)]),
    (
        "PUT /containers/{id}/archive",
        &[
            Field("path", Honoured),
            Field("noOverwriteDirNonDir", Honoured),
            Field("copyUIDGID", Honoured),
        ],
    ),
    ("POST /containers/{id}/exec", &[]),
    ("POST /exec/{id}/start", &[]),
    ("POST /exec/{id}/resize", &[Field("h", Honoured), Field("w", Honoured)]),
    ("GET /exec/{id}/json", &[]),
    ("POST /containers/{id}/wait", &[Field("condition", Honoured)]),
    (
        "DELETE /containers/{id}",
        &[
            Field("v", Honoured),
            Field("force", Honoured),
            Field(
                "link",
                Never(
                    "a link is a name that is removed with its container; leave --link out",
                    &[Text("0"), Text("false")],
                ),
            ),
        ],
    ),
    (
        "GET /images/json",
        &[
            Field("all", Honoured),
            Field("filters", Honoured),
            Field("filter", Honoured),
            Field("shared-size", Honoured),
            Field("digests", Honoured),
            Field("manifests", Honoured),
        ],
    ),
    ("GET /images/{name}/json", &[Field("manifests", Honoured), Field("platform", Honoured)]),
    ("GET /images/{name}/history", &[Field("platform", Honoured)]),
    (
        "POST /images/create",
        &[
            Field("fromImage", Honoured),
            Field("fromSrc", Honoured),
            Field("repo", Honoured),
            Field("tag", Honoured),
            Field("message", Honoured),
            Field("changes", Honoured),
            Field("platform", Honoured),
        ],
    ),
    ("POST /images/{name}/push", &[Field("tag", Honoured), Field("platform", Honoured)]),
    ("POST /images/{name}/tag", &[Field("repo", Honoured), Field("tag", Honoured)]),
    (
        "DELETE /images/{name}",
        &[
            Field("force", Honoured),
            // Images have no parents here that could go with them.
            Field("noprune", Honoured),
            Field("platforms", Honoured),
        ],
    ),
    (
        "GET /images/search",
        &[Field("term", Honoured), Field("limit", Honoured), Field("filters", Honoured)],
    ),
    ("POST /images/prune", &[Field("filters", Honoured)]),
    ("POST /auth", &[]),
    (
        "POST /commit",
        &[
            Field("container", Honoured),
            Field("repo", Honoured),
            Field("tag", Honoured),
            Field("comment", Honoured),
            Field("author", Honoured),
            Field("pause", Honoured),
            Field("changes", Honoured),
        ],
    ),
    ("GET /containers/{id}/export", &[]),
    ("GET /images/{name}/get", &[Field("platform", Honoured)]),
    ("GET /images/get", &[Field("names", Honoured), Field("platform", Honoured)]),
    ("GET /distribution/{name}/json", &[]),
    ("GET /info", &[]),
    ("GET /version", &[]),
    ("GET /_ping", &[]),
    ("HEAD /_ping", &[]),
    (
        "GET /events",
        &[Field("since", Honoured), Field("until", Honoured), Field("filters", Honoured)],
    ),
    ("POST /containers/{id}/update", &[]),
    ("POST /containers/prune", &[Field("filters", Honoured)]),
    ("POST /networks/prune", &[Field("filters", Honoured)]),
    ("GET /volumes", &[Field("filters", Honoured)]),
    ("POST /volumes/create", &[]),
    ("GET /volumes/{name}", &[]),
    ("DELETE /volumes/{name}", &[Field("force", Honoured)]),
    ("POST /volumes/prune", &[Field("filters", Honoured)]),
    (
        "POST /build/prune",
        &[
            Field("keep-storage", Honoured),
            Field("reserved-space", Honoured),
            Field("max-used-space", Honoured),
            Field("min-free-space", Honoured),
            Field("all", Honoured),
            Field("filters", Honoured),
        ],
    ),
    ("GET /system/df", &[Field("type", Honoured)]),
    ("POST /networks/create", &[]),
    ("DELETE /networks/{id}", &[]),
    ("POST /networks/{id}/connect", &[]),
    ("POST /networks/{id}/disconnect", &[]),
    ("GET /networks", &[Field("filters", Honoured)]),
    ("GET /networks/{id}", &[Field("verbose", Honoured), Field("scope", Honoured)]),
    ("POST /images/load", &[Field("quiet", Honoured), Field("platform", Honoured)]),
    ("POST /grpc", &[]),
];
