//! Downloads and uploads a repository's blobs: layers and configs.

use super::session::read_document;
use super::timeouts::UnsentBytes;
use super::{Descriptor, RegistryError, RegistrySession};
use berth_model::BlobDigest;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION, RANGE};
use reqwest::{Body, Method, Response, StatusCode, Url};
use sha2::{Digest as _, Sha256};

/// The result of starting a blob upload.
pub enum UploadStart {
    /// The registry mounted the blob from another repository, so no upload is needed.
    Mounted,
    /// The blob must be uploaded to this URL.
    Upload(Url),
}

impl RegistrySession {
    /// Downloads a small blob, such as an image config, and verifies its digest.
    pub async fn small_blob(&self, wanted: &Descriptor) -> Result<Vec<u8>, RegistryError> {
        let name = wanted.digest.to_string();
        let get = || self.object(Method::GET, "blobs", &name, |request| request);
        let (_, body) = read_document(get).await?;
        if Sha256::digest(&body)[..] != wanted.digest.as_bytes()[..] {
            return Err(RegistryError::Digest {
                what: "the image's config".into(),
                expected: name,
            });
        }
        Ok(body)
    }

    /// Requests a blob from `offset` on. Also returns the offset at which the response really
    /// starts, because a registry may ignore range requests. Retries are left to the caller, which
    /// reports the retry delay to the client.
    pub async fn blob(
        &self,
        digest: BlobDigest,
        offset: u64,
    ) -> Result<(Response, u64), RegistryError> {
        let from = |request: reqwest::RequestBuilder| match offset {
            0 => request,
            _ => request.header(RANGE, format!("bytes={offset}-")),
        };
        let path = self.path("blobs", &digest.to_string());
        let get = |client: &reqwest::Client, base: &str| from(client.get(format!("{base}{path}")));
        let response = self.send(&get, None).await?;
        let partial = response.status() == StatusCode::PARTIAL_CONTENT;
        Ok((response, if partial { offset } else { 0 }))
    }

    /// Whether the repository has the blob. Also returns `false` if the registry rejects the check,
    /// as some do for a new repository. If pushing is forbidden, the following upload fails with
    /// that error.
    pub async fn has_blob(&self, digest: BlobDigest) -> Result<bool, RegistryError> {
        match self.object(Method::HEAD, "blobs", &digest.to_string(), |request| request).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_rejection() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Starts an upload, unless the registry can mount the blob from its repository `from`.
    pub async fn begin(
        &self,
        digest: BlobDigest,
        from: Option<&str>,
    ) -> Result<UploadStart, RegistryError> {
        match self.post_upload(digest, from).await {
            // Retry as a plain upload, which unlike a cross-repository blob mount needs no pull
            // access to the repository `from`.
            Err(error) if from.is_some() && error.is_rejection() => {
                self.post_upload(digest, None).await
            }
            result => result,
        }
    }

    async fn post_upload(
        &self,
        digest: BlobDigest,
        from: Option<&str>,
    ) -> Result<UploadStart, RegistryError> {
        let mount = |request: reqwest::RequestBuilder| {
            let request = request.header(CONTENT_LENGTH, 0);
            match from {
                None => request,
                Some(from) => {
                    request.query(&[("mount", digest.to_string().as_str()), ("from", from)])
                }
            }
        };
        let response = self.object(Method::POST, "blobs", "uploads/", mount).await?;
        if response.status() == StatusCode::CREATED {
            return Ok(UploadStart::Mounted);
        }
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        let url = location.and_then(|location| response.url().join(location).ok());
        let url = url.ok_or_else(|| RegistryError::Answer("no upload location".into()))?;
        self.check_upload(response.url(), &url).await?;
        Ok(UploadStart::Upload(url))
    }

    /// Uploads a whole blob to `url`. `chunks` creates a fresh body stream for each attempt.
    pub async fn upload<S, E>(
        &self,
        url: &Url,
        digest: BlobDigest,
        size: u64,
        chunks: impl Fn() -> S + Send + Sync,
    ) -> Result<(), RegistryError>
    where
        S: Stream<Item = Result<Bytes, E>> + Send + 'static,
        E: std::error::Error + Send + Sync + 'static,
    {
        let mut url = url.clone();
        url.query_pairs_mut().append_pair("digest", &digest.to_string());
        let sending = UnsentBytes::new(size);
        let put = |client: &reqwest::Client, _: &str| {
            sending.begin(size);
            let sending = sending.clone();
            let record_progress = move |chunk: &Result<Bytes, E>| {
                sending.take(chunk.as_ref().map_or(0, Bytes::len));
            };
            client
                .put(url.clone())
                .header(CONTENT_TYPE, "application/octet-stream")
                .header(CONTENT_LENGTH, size)
                .body(Body::wrap_stream(chunks().inspect(record_progress)))
        };
        self.send(&put, Some(&sending)).await.map(drop)
    }
}
