//! Progress messages of pulls, pushes and loads: one JSON object per line.

use berth_model::image::registry::LayerStep;
use berth_model::{BlobDigest, Bytes};
use serde_json::{Value, json};

/// The direction of an image transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferDirection {
    Pull,
    Push,
}

pub fn layer(direction: TransferDirection, id: &str, step: &LayerStep) -> Value {
    let (status, progress) = match step {
        LayerStep::Wanted => ("Pulling fs layer".to_owned(), None),
        LayerStep::Waiting => ("Waiting".to_owned(), None),
        LayerStep::Present if direction == TransferDirection::Push => {
            ("Layer already exists".to_owned(), None)
        }
        LayerStep::Present => ("Already exists".to_owned(), None),
        LayerStep::Downloading { current, total } => {
            ("Downloading".to_owned(), Some((*current, *total)))
        }
        LayerStep::Retrying { seconds: 1 } => ("Retrying in 1 second".to_owned(), None),
        LayerStep::Retrying { seconds } => (format!("Retrying in {seconds} seconds"), None),
        LayerStep::Verifying => ("Verifying Checksum".to_owned(), None),
        LayerStep::Downloaded => ("Download complete".to_owned(), None),
        LayerStep::Extracting { current, total } => {
            ("Extracting".to_owned(), Some((*current, *total)))
        }
        LayerStep::Pulled => ("Pull complete".to_owned(), None),
        LayerStep::Preparing => ("Preparing".to_owned(), None),
        LayerStep::Pushing { current, total } => ("Pushing".to_owned(), Some((*current, *total))),
        LayerStep::Pushed => ("Pushed".to_owned(), None),
        LayerStep::Mounted(from) => (format!("Mounted from {from}"), None),
    };
    match progress {
        None => json!({"status": status, "progressDetail": {}, "id": id}),
        Some((current, total)) => json!({
            "status": status,
            "progressDetail": {"current": current.0, "total": total.0},
            "progress": bar(current, total),
            "id": id,
        }),
    }
}

pub fn status(text: String) -> Value {
    json!({"status": text})
}

pub fn pulling(tag: &str, path: &str) -> Value {
    json!({"status": format!("Pulling from {path}"), "id": tag})
}

/// Builds the final messages of a push.
pub fn pushed(tag: &str, digest: BlobDigest, size: Bytes) -> Vec<Value> {
    let size = size.0;
    vec![
        status(format!("{tag}: digest: {digest} size: {size}")),
        json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": digest.to_string(), "Size": size}}),
    ]
}

/// Builds the progress message for one layer of a `docker load`.
pub fn loading(layer: &str, current: Bytes, total: Bytes) -> Value {
    let short: String = layer.trim_start_matches("sha256:").chars().take(12).collect();
    json!({
        "status": "Loading layer",
        "id": short,
        "progressDetail": {"current": current.0, "total": total.0},
        "progress": bar(current, total),
    })
}

/// Renders a progress bar such as `[==> ] 1.2 MiB/4 MiB`.
fn bar(current: Bytes, total: Bytes) -> String {
    const WIDTH: u64 = 50;
    let done = if total.0 == 0 {
        WIDTH
    } else {
        u64::try_from(u128::from(current.0.min(total.0)) * u128::from(WIDTH) / u128::from(total.0))
            .unwrap_or(WIDTH)
    };
    let filled = usize::try_from(done).unwrap_or(0);
    let empty = usize::try_from(WIDTH - done).unwrap_or(0);
    format!("[{}>{}]  {current}/{total}", "=".repeat(filled), " ".repeat(empty))
}

/// Builds the final messages of a load: one per reference, or the image id if there is no
/// reference.
pub fn loaded(id: &str, references: &[String]) -> Vec<Value> {
    if references.is_empty() {
        return vec![json!({"stream": format!("Loaded image ID: sha256:{id}\n")})];
    }
    let line = |reference: &String| json!({"stream": format!("Loaded image: {reference}\n")});
    references.iter().map(line).collect()
}

/// Builds the message that reports an error after the response has started.
pub fn error_line(message: &str) -> Value {
    json!({"errorDetail": {"message": message}, "error": message})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_progress_is_rendered_as_bar() {
        let line = loading("sha256:0123456789abcdef", Bytes::mib(1), Bytes::mib(4));
        assert_eq!(line["id"], "0123456789ab");
        let bar = line["progress"].as_str().unwrap();
        assert!(bar.starts_with("[============>  ") && bar.ends_with("1 MiB/4 MiB"), "{bar}");
        assert!(super::bar(Bytes(0), Bytes(0)).starts_with("[====="));
    }

    #[test]
    fn progress_text_for_existing_layer_differs_between_pull_and_push() {
        assert_eq!(
            layer(TransferDirection::Pull, "a", &LayerStep::Present)["status"],
            "Already exists"
        );
        assert_eq!(
            layer(TransferDirection::Push, "a", &LayerStep::Present)["status"],
            "Layer already exists"
        );
        let (current, total) = (Bytes(5), Bytes(10));
        let line = layer(TransferDirection::Pull, "a", &LayerStep::Downloading { current, total });
        assert_eq!(line["progressDetail"], json!({"current": 5, "total": 10}));
    }
}
