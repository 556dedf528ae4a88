//! Serves the web console at `/ui/`. Its files are built from `console/` and embedded in the binary.
//!
//! The files are public and hold no data of the cell. The console reads and changes the cell only
//! through `/v1`, with a token in the `Authorization` header. It has no cookie that another site
//! could make the browser send.

use actix_web::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CROSS_ORIGIN_OPENER_POLICY,
    CROSS_ORIGIN_RESOURCE_POLICY, LOCATION, REFERRER_POLICY, X_FRAME_OPTIONS,
};
use actix_web::{HttpRequest, HttpResponse, guard, web};
use berth_api_operations::access::{Connection, may_serve_page};

/// Content Security Policy: forbids inline code, other origins, framing, and assigning strings to
/// HTML sinks.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'";

const PAGE: &str = include_str!("../../../console/static/index.html");

/// The console's static files as (path, media type, content).
const FILES: [(&str, &str, &str); 4] = [
    ("/ui/app.js", "text/javascript; charset=utf-8", include_str!("../../../console/dist/app.js")),
    (
        "/ui/terminal.js",
        "text/javascript; charset=utf-8",
        include_str!("../../../console/dist/terminal.js"),
    ),
    ("/ui/app.css", "text/css; charset=utf-8", include_str!("../../../console/static/app.css")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("../../../console/static/icon.svg")),
];

pub fn configure(config: &mut web::ServiceConfig) {
    let read = || web::route().guard(guard::Any(guard::Get()).or(guard::Head()));
    let redirect = || async { HttpResponse::Found().insert_header((LOCATION, "/ui/")).finish() };
    config.service(web::resource(["/", "/ui"]).route(read().to(redirect)));
    config.service(web::resource("/ui/{page:.*}").route(read().to(serve)));
}

/// Serves a static file, or `index.html` for any other path, because the console routes on the
/// client side.
async fn serve(request: HttpRequest) -> HttpResponse {
    let connection = request.conn_data::<Connection>().unwrap_or(&Connection::Local);
    let header =
        |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or("."));
    if !may_serve_page(connection, header) {
        return HttpResponse::Forbidden().content_type("text/plain; charset=utf-8").body(
            "without TLS, the console is served only under localhost or an IP address; a reverse \
             proxy must send X-Forwarded-For\n",
        );
    }
    let file = FILES.iter().find(|(path, ..)| *path == request.path());
    let (media_type, content) = file.map_or(("text/html; charset=utf-8", PAGE), |it| (it.1, it.2));
    HttpResponse::Ok()
        .content_type(media_type)
        .insert_header((CONTENT_SECURITY_POLICY, POLICY))
        .insert_header((X_FRAME_OPTIONS, "DENY"))
        .insert_header((REFERRER_POLICY, "no-referrer"))
        .insert_header((CROSS_ORIGIN_OPENER_POLICY, "same-origin"))
        .insert_header((CROSS_ORIGIN_RESOURCE_POLICY, "same-origin"))
        .insert_header((CACHE_CONTROL, "no-cache"))
        .body(content)
}
