//! `berth up --preload`: loads image archives through the cell's Docker endpoint.
//!
//! Only an endpoint without images gets them, so a later start never replaces a user's image of that name.

use super::cell_file::CellFile;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Read timeout for requests to the Docker endpoint.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

/// Loads the archives unless the endpoint has images; returns a line for the user.
pub async fn load_all(cell: &CellFile, archives: &[PathBuf]) -> Result<String> {
    let address = cell.addresses("docker").next().context("the cell has no Docker endpoint")?;
    let http = reqwest::Client::builder().no_proxy().read_timeout(READ_TIMEOUT).build()?;
    let listed = async {
        let response = http.get(format!("http://{address}/images/json?all=1")).send().await?;
        response.error_for_status()?.json::<Vec<Value>>().await
    };
    let present = listed.await.context("cannot list the endpoint's images")?.len();
    if present > 0 {
        return Ok(format!("{present} already present, so none was preloaded"));
    }
    let mut names = Vec::new();
    for archive in archives {
        let loaded = load(&http, &format!("http://{address}/images/load?quiet=1"), archive).await;
        names.extend(loaded.with_context(|| format!("--preload {}", archive.display()))?);
    }
    Ok(format!("loaded {}", names.join(", ")))
}

async fn load(http: &reqwest::Client, url: &str, archive: &Path) -> Result<Vec<String>> {
    let file = tokio::fs::File::open(archive).await?;
    let response = http.post(url).header("content-type", "application/x-tar").body(file);
    loaded_images(&response.send().await?.text().await?)
}

/// Extracts the image names from a load response, which has one JSON object per line.
fn loaded_images(response: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for line in serde_json::Deserializer::from_str(response).into_iter::<Value>() {
        let line = line.context("the endpoint's response is not JSON")?;
        if let Some(error) = line["error"].as_str().or(line["message"].as_str()) {
            bail!("{error}");
        }
        let loaded = line["stream"].as_str().and_then(|text| text.split_once(": "));
        names.extend(loaded.map(|(_, name)| name.trim().to_owned()));
    }
    ensure!(!names.is_empty(), "the archive holds no image");
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_response_yields_image_names_or_error() {
        let loaded = "{\"stream\":\"Loaded image: busybox:latest\\n\"}\r\n";
        assert_eq!(loaded_images(&loaded.repeat(2)).unwrap(), ["busybox:latest"; 2]);
        for (response, error) in [
            (format!("{loaded}{{\"error\":\"disk full\"}}"), "disk full"),
            ("{\"message\":\"no host\"}".to_owned(), "no host"),
            (String::new(), "the archive holds no image"),
        ] {
            assert_eq!(loaded_images(&response).unwrap_err().to_string(), error);
        }
    }
}
