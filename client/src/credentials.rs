//! Calls for named credentials, the CA's key, and the checks of a machine's setup.

use crate::{Client, ClientError, RequestKind, WriteOptions, options::segment, response::read};
use berth_model::view::{
    CallerCertificateRequest, CertificateRequest, CertificateView, CredentialsView,
    JoinCheckRequest, JoinCheckView, MonitorRevocationRequest, MonitorRevocationView, NewTokenView,
    RemovedUserView, RevocationRequest, RevocationView, SignInRequest, SignInStartRequest,
    SignInStartView, SignInView, SignedInView, SigningRequest, SigningView, TokenRequest,
    WithWarning,
};
use reqwest::Method;

#[derive(Clone, Debug, Default, serde::Serialize)]
#[non_exhaustive]
pub struct CertificateOptions {
    /// The person or program that gets an endpoint's certificate.
    pub holder: Option<String>,
    pub days: Option<u32>,
    /// Adds the request's source address to the renewal of a node or scheduler.
    pub moved: Option<bool>,
}

impl Client {
    /// Returns a client with the same credentials for those of `urls` that use TLS, if there are any.
    #[must_use]
    pub fn at(&self, urls: &[String]) -> Client {
        let secure = Vec::from_iter(
            urls.iter()
                .filter(|it| it.starts_with("https://"))
                .map(|it| crate::server::Server::new(it)),
        );
        Client {
            servers: if secure.is_empty() { self.servers.clone() } else { secure },
            ..self.clone()
        }
    }

    pub async fn credentials(&self) -> Result<CredentialsView, ClientError> {
        self.get("/v1/credentials", &[]).await
    }

    pub async fn remove_user(&self, name: &str) -> Result<RemovedUserView, ClientError> {
        self.write(
            Method::DELETE,
            &format!("/v1/users/{}", segment(name)),
            &WriteOptions::NONE,
            None::<&()>,
        )
        .await
    }

    /// Lets a removed user sign in again.
    pub async fn allow_user(&self, name: &str) -> Result<(), ClientError> {
        let path = format!("/v1/users/{}/allow", segment(name));
        self.write(Method::POST, &path, &WriteOptions::NONE, None::<&()>).await
    }

    pub async fn sign_in_facts(&self) -> Result<SignInView, ClientError> {
        self.get("/v1/sign-in", &[]).await
    }

    pub async fn start_sign_in(
        &self,
        request: &SignInStartRequest,
    ) -> Result<SignInStartView, ClientError> {
        self.post_idempotent("/v1/sign-in/start", request).await
    }

    pub async fn finish_sign_in(
        &self,
        request: &SignInRequest,
    ) -> Result<SignedInView, ClientError> {
        self.post_once("/v1/sign-in", request).await
    }

    /// Returns a short-lived token with the rights of this client's certificate.
    pub async fn caller_token(&self) -> Result<NewTokenView, ClientError> {
        read(self.send(RequestKind::NonIdempotent, "/v1/caller/token", |it| it).await?).await
    }

    /// Returns a client certificate that stands for this client's token.
    pub async fn caller_certificate(
        &self,
        signing_request: String,
    ) -> Result<CertificateView, ClientError> {
        let mut request = CallerCertificateRequest::default();
        request.signing_request = signing_request;
        self.post_idempotent("/v1/caller/certificate", &request).await
    }

    /// Without `holder`, the token belongs to the caller.
    pub async fn create_token_for(
        &self,
        holder: Option<&str>,
        request: &TokenRequest,
    ) -> Result<NewTokenView, ClientError> {
        let query = holder.map(|it| format!("?holder={}", segment(it))).unwrap_or_default();
        self.post_once(&format!("/v1/tokens{query}"), request).await
    }

    /// Like [`Self::issue_certificate`], and also passes the schedulers that lack the CA's key.
    pub async fn issue_certificate_with(
        &self,
        request: &CertificateRequest,
        options: &CertificateOptions,
    ) -> Result<CertificateView, ClientError> {
        let (mut rest, mut refusal) = (self.clone(), None);
        while !rest.servers.is_empty() {
            let kind = RequestKind::Idempotent(Method::POST);
            match rest.send(kind, "/v1/certificates", |it| it.query(options).json(request)).await {
                Ok(response) => return read(response).await,
                Err(error) if error.is_server_unavailable() => return Err(refusal.unwrap_or(error)),
                Err(error) => refusal = refusal.or(Some(error)),
            }
            rest.servers.remove(0);
        }
        Err(refusal.unwrap_or(ClientError::NoServer))
    }

    /// Like [`Self::revoke_certificates`], with a warning if no known certificate matches.
    pub async fn revoke_checked(
        &self,
        request: &RevocationRequest,
    ) -> Result<WithWarning<RevocationView>, ClientError> {
        self.write(Method::POST, "/v1/revocations", &WriteOptions::NONE, Some(request)).await
    }

    pub async fn revoke_monitor_checked(
        &self,
        request: &MonitorRevocationRequest,
    ) -> Result<WithWarning<MonitorRevocationView>, ClientError> {
        self.write(Method::POST, "/v1/monitors/revocations", &WriteOptions::NONE, Some(request))
            .await
    }

    pub async fn signing(&self) -> Result<SigningView, ClientError> {
        self.get("/v1/signing", &[]).await
    }

    pub async fn set_signing(&self, request: &SigningRequest) -> Result<SigningView, ClientError> {
        self.write(Method::PUT, "/v1/signing", &WriteOptions::NONE, Some(request)).await
    }

    /// Fetches the CA's key. Only a scheduler gets it.
    pub async fn authority_key(&self) -> Result<Option<String>, ClientError> {
        let view: serde_json::Value = self.get("/v1/signing", &[]).await?;
        Ok(view["key"].as_str().map(str::to_owned))
    }

    pub async fn check_join(
        &self,
        request: &JoinCheckRequest,
    ) -> Result<JoinCheckView, ClientError> {
        self.post_idempotent("/v1/join/check", request).await
    }
}
