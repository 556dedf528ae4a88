//! `docker save`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::images;

/// Serves `GET /images/get`.
pub async fn many(call: Call) -> Result<Answer, DockerError> {
    let names: Vec<String> = call.query.all("names").to_vec();
    if names.is_empty() {
        return Err(DockerError::bad("names: specify at least one image"));
    }
    save(&call, &names).await
}

/// Serves `GET /images/{name}/get`.
pub async fn one(call: Call) -> Result<Answer, DockerError> {
    let name = call.name.clone();
    save(&call, &[name]).await
}

async fn save(call: &Call, names: &[String]) -> Result<Answer, DockerError> {
    if call.query.all("platform").len() > 1 {
        return Err(DockerError::bad("multiple platform parameters not supported; specify one"));
    }
    Ok(answer::tar(images::save::save(call, names, call.query.all("platform")).await?))
}
