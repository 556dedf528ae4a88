//! The connection to an S3 bucket: where its settings come from, and deletion without
//! `DeleteObjects`, which some servers lack.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{
    HttpClient, HttpConnector as _, HttpRequest, HttpRequestBody, ReqwestConnector,
};
use object_store::path::Path;
use object_store::signer::Signer as _;
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::{Method, StatusCode, Url};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

const DELETES_AT_ONCE: usize = 16;
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(900);
const ALLOW_HTTP: Key = Key::Client(ClientConfigKey::AllowHttp);
/// The options that select how requests are authenticated.
const CREDENTIALS: [Key; 7] = [
    Key::AccessKeyId,
    Key::SecretAccessKey,
    Key::WebIdentityTokenFile,
    Key::ContainerCredentialsRelativeUri,
    Key::ContainerCredentialsFullUri,
    Key::MetadataEndpoint,
    Key::SkipSignature,
];

/// S3 client settings. Later entries override earlier entries.
pub struct Settings(Vec<(Key, String)>);

impl Settings {
    /// Builds the S3 settings from a backup store's options. Adds the `AWS_*` environment variables
    /// only if the options contain no credentials, so that variables meant for another account
    /// never mix into a complete configuration.
    pub fn new<'o>(
        options: impl IntoIterator<Item = (&'o String, &'o String)>,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Settings, String> {
        let parse = |(name, value): (&String, &String)| match name.parse() {
            Ok(key) => Ok((key, value.clone())),
            Err(_) => Err(format!("unknown option `{name}`")),
        };
        let mut settings = Settings(options.into_iter().map(parse).collect::<Result<_, _>>()?);
        if !settings.has_credentials() {
            let variables = environment.into_iter().filter_map(|(name, value)| {
                let key = name.to_ascii_lowercase().parse().ok()?;
                (name.starts_with("AWS_") && !value.is_empty()).then_some((key, value))
            });
            // If the options set an S3 endpoint URL, ignore the environment variable for
            // `Key::S3Endpoint`, which would override that option.
            let has_endpoint = settings.get(Key::Endpoint).is_some();
            let variables = variables.filter(|(key, _)| !has_endpoint || *key != Key::S3Endpoint);
            settings.0.splice(..0, variables);
        }
        let endpoint = settings.get(Key::S3Endpoint).or(settings.get(Key::Endpoint));
        if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
            settings.0.insert(0, (ALLOW_HTTP, "true".to_owned()));
        }
        Ok(settings)
    }

    pub fn has_credentials(&self) -> bool {
        self.0.iter().any(|(key, _)| CREDENTIALS.contains(key))
    }

    /// Returns the secret values that must be redacted from errors.
    pub fn secrets(&self) -> Vec<String> {
        let is_secret = |name: &str| {
            ["key_id", "access_key", "token", "base64"].iter().any(|end| name.ends_with(end))
        };
        let secrets =
            self.0.iter().filter(|(key, value)| is_secret(key.as_ref()) && !value.is_empty());
        secrets.map(|(_, value)| value.clone()).collect()
    }

    fn get(&self, wanted: Key) -> Option<&str> {
        self.0.iter().rfind(|(key, _)| *key == wanted).map(|(_, value)| value.as_str())
    }
}

pub struct Bucket {
    pub objects: AmazonS3,
    /// Set once `DeleteObjects` has failed and deleting the objects one by one has succeeded.
    pub lacks_bulk_delete: AtomicBool,
    http: HttpClient,
}

impl Bucket {
    /// Creates the client without sending a request.
    pub fn open(url: &Url, settings: &Settings) -> object_store::Result<Bucket> {
        let mut builder = AmazonS3Builder::new().with_url(url.as_str());
        let mut client = ClientOptions::new();
        for (key, value) in &settings.0 {
            builder = builder.with_config(*key, value);
            if let Key::Client(key) = key {
                client = client.with_config(*key, value);
            }
        }
        // This fails only if a provider is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // A host without CA certificates can still reach a store over HTTP, or with its own settings for TLS.
        let http = match ReqwestConnector::default().connect(&client) {
            Ok(http) => http,
            Err(_) => {
                builder =
                    builder.with_config(Key::Client(ClientConfigKey::NoSystemCertificates), "true");
                ReqwestConnector::default().connect(&client.with_no_system_certificates(true))?
            }
        };
        Ok(Bucket { objects: builder.build()?, lacks_bulk_delete: AtomicBool::new(false), http })
    }

    /// Deletes the objects with one `DeleteObject` request each. A missing object is not an error.
    pub async fn delete_each(&self, paths: Vec<Path>) -> Result<(), String> {
        let delete = |path: Path| async move {
            let status = self.send(Method::DELETE, &path).await?;
            if status.is_success() || status == StatusCode::NOT_FOUND {
                return Ok(());
            }
            Err(format!("cannot delete {path}: {status}"))
        };
        stream::iter(paths).map(delete).buffer_unordered(DELETES_AT_ONCE).try_collect().await
    }

    /// Sends a bodiless request through a presigned URL, for operations that object_store does not
    /// offer.
    pub async fn send(&self, method: Method, path: &Path) -> Result<StatusCode, String> {
        let url = self.objects.signed_url(method.clone(), path, SIGNATURE_LIFETIME).await;
        let url = url.map_err(|error| error.to_string())?;
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.uri_mut() =
            url.as_str().parse().map_err(|_| format!("{path} has no valid URL"))?;
        *request.method_mut() = method;
        let response = self.http.execute(request).await;
        Ok(response.map_err(|error| format!("{path}: {error}"))?.status())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    const ENVIRONMENT: [(&str, &str); 6] = [
        ("AWS_ACCESS_KEY_ID", "variable-id"),
        ("AWS_SECRET_ACCESS_KEY", "variable-key"),
        ("AWS_SESSION_TOKEN", "variable-token"),
        ("AWS_REGION", "variable-region"),
        ("AWS_ENDPOINT_URL_S3", "https://variable.example"),
        ("TIMEOUT", "1s"),
    ];

    fn check(options: &[(&str, &str)]) -> Settings {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let options: BTreeMap<_, _> = options.iter().map(owned).collect();
        Settings::new(&options, ENVIRONMENT.iter().map(owned)).unwrap()
    }

    #[test]
    fn aws_variables_apply_only_when_options_have_no_credentials() {
        let settings = check(&[("region", "eu-1"), ("endpoint", "https://s3.example")]);
        assert_eq!(settings.get(Key::AccessKeyId), Some("variable-id"));
        assert_eq!(settings.get(Key::Region), Some("eu-1"));
        assert_eq!(settings.get(Key::S3Endpoint), None);
        assert_eq!(settings.get(Key::Client(ClientConfigKey::Timeout)), None);
        assert_eq!(settings.secrets(), ["variable-id", "variable-key", "variable-token"]);
        assert_eq!(check(&[("access_key_id", "id"), ("secret_access_key", "key")]).0.len(), 2);
    }

    #[test]
    fn http_endpoint_allows_http_unless_explicitly_forbidden() {
        let plain = ("endpoint", "http://minio:9000");
        assert_eq!(check(&[plain]).get(ALLOW_HTTP), Some("true"));
        assert_eq!(check(&[plain, ("allow_http", "false")]).get(ALLOW_HTTP), Some("false"));
        assert_eq!(check(&[]).get(ALLOW_HTTP), None);
    }
}
