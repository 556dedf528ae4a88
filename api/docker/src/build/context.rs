//! Reads the Dockerfile out of a build context while the context streams to the builder.
//!
//! Guarantees: the end of the archive is held back, so the build cannot begin before its images are
//! in the builder. Memory use does not depend on the size of the context.

use crate::answer::BodySender;
use crate::error::DockerError;
use crate::upload::{Upload, unreadable};
use berth_api_operations::containers::compression;
use berth_docker_notation::dockerfile::LENGTH_MAX;
use bytes::{Buf as _, Bytes};
use flate2::read::MultiGzDecoder;
use http_body_util::BodyExt as _;
use std::collections::VecDeque;
use std::io::{self, Cursor, Read};
use std::path::{Component, Path, PathBuf};
use tokio::runtime::Handle;

/// Minimum number of bytes at the end of the build context that are withheld from the builder, so
/// that the build cannot begin before its images are there. Exceeds the gzip decoder's read-ahead.
const HELD_MIN: usize = 256 << 10;
/// Size limit for the extended headers of a tar entry, which the tar reader keeps in memory.
const HEADERS_MAX: u64 = 1 << 20;

/// A build context that is being streamed from the client to the builder.
pub struct Context {
    runtime: Handle,
    client: Upload,
    builder: BodySender,
    unread: Bytes,
    held: VecDeque<Bytes>,
    held_bytes: usize,
    /// The error that aborted the upload, if any.
    failure: Option<DockerError>,
}

impl Context {
    pub fn new(client: Upload, builder: BodySender) -> Context {
        let (runtime, unread, held) = (Handle::current(), Bytes::new(), VecDeque::new());
        Context { runtime, client, builder, unread, held, held_bytes: 0, failure: None }
    }

    /// Scans the context and returns the text of the Dockerfile `name`, if present.
    pub async fn scan(mut self, name: String) -> Result<(Context, Option<String>), DockerError> {
        let (done, result) = tokio::sync::oneshot::channel();
        let scan = move || {
            let found = find(&mut self, &name);
            let _ = done.send(self.failure.take().map_or(found, Err).map(|text| (self, text)));
        };
        // Scan on a dedicated thread: the scan blocks until the upload ends, so slow uploads would
        // exhaust Tokio's blocking pool.
        let spawned = std::thread::Builder::new().name("build-context".into()).spawn(scan);
        spawned
            .map_err(|error| DockerError::unavailable(format!("cannot start a thread: {error}")))?;
        result.await.map_err(|_| DockerError::internal("cannot read the build context"))?
    }

    /// Sends the remainder of the context to the builder, which lets the build begin.
    pub async fn release(mut self) -> Result<(), DockerError> {
        loop {
            for chunk in std::mem::take(&mut self.held) {
                if self.builder.send(Ok(chunk)).await.is_err() {
                    // The builder stopped reading the build context. The builder's response to the
                    // build request reports the reason.
                    return Ok(());
                }
            }
            let Some(frame) = self.client.frame().await else { return Ok(()) };
            self.held.extend(frame.map_err(unreadable)?.into_data());
        }
    }

    /// Receives the next chunk from the client and forwards older chunks to the builder. Returns
    /// false at the end of the upload, or if the builder stopped reading.
    async fn receive(&mut self) -> Result<bool, DockerError> {
        while self.held.front().is_some_and(|first| self.held_bytes - first.len() >= HELD_MIN) {
            let chunk = self.held.pop_front().unwrap_or_default();
            self.held_bytes -= chunk.len();
            if self.builder.send(Ok(chunk)).await.is_err() {
                return Ok(false);
            }
        }
        let Some(frame) = self.client.frame().await else { return Ok(false) };
        self.unread = frame.map_err(unreadable)?.into_data().unwrap_or_default();
        self.held_bytes += self.unread.len();
        self.held.extend(Some(self.unread.clone()).filter(|chunk| !chunk.is_empty()));
        Ok(true)
    }
}

impl Read for Context {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self.runtime.clone().block_on(self.receive()) {
                Ok(true) => {}
                Ok(false) => return Ok(0),
                Err(error) => {
                    self.failure = Some(error);
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
            }
        }
        let length = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

/// Finds the Dockerfile `name` in a tar archive. Returns `None` for a corrupt archive, leaving the
/// builder to report the error.
fn find(mut archive: impl Read, name: &str) -> Result<Option<String>, DockerError> {
    let mut magic = Vec::new();
    let _ = archive.by_ref().take(8).read_to_end(&mut magic);
    let is_gzip = compression::is_gzip(&magic)?;
    let archive = Read::chain(Cursor::new(magic), archive);
    let found =
        if is_gzip { search(MultiGzDecoder::new(archive), name) } else { search(archive, name) };
    Ok(found.unwrap_or_default())
}

fn search(archive: impl Read, name: &str) -> io::Result<Option<String>> {
    let names: &[&str] =
        if matches!(name, "" | "Dockerfile") { &["Dockerfile", "dockerfile"] } else { &[name] };
    let names: Vec<PathBuf> = names.iter().map(|name| clean(Path::new(name))).collect();
    let mut texts = vec![None; names.len()];
    let allowance = std::cell::Cell::new(HEADERS_MAX);
    for entry in tar::Archive::new(Metered(archive, &allowance)).entries()? {
        let mut entry = entry?;
        allowance.set(u64::MAX);
        let path = clean(&entry.path()?);
        // A later archive entry replaces an earlier entry with the same path.
        if let Some(index) = names.iter().position(|name| *name == path) {
            texts[index] = None;
            if entry.header().entry_type().is_file() && entry.size() <= LENGTH_MAX as u64 {
                let mut text = Vec::new();
                entry.read_to_end(&mut text)?;
                texts[index] = Some(String::from_utf8_lossy(&text).into_owned());
            }
        }
        if entry.header().entry_type().is_gnu_sparse() {
            return Ok(None);
        }
        io::copy(&mut entry, &mut io::sink())?;
        allowance.set(HEADERS_MAX);
    }
    Ok(texts.into_iter().flatten().next())
}

/// A reader that fails once its byte budget is exhausted.
struct Metered<'a, R>(R, &'a std::cell::Cell<u64>);

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.set(self.1.get().checked_sub(length as u64).ok_or(io::ErrorKind::InvalidData)?);
        Ok(length)
    }
}

fn clean(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use std::io::Write as _;

    pub(super) fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, name, *content).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn dockerfile_lookup_matches_docker_engine() {
        let files: &[(&str, &[u8])] =
            &[("dockerfile", b"lower"), ("a/b", b"old"), ("a/b", b"new"), ("Dockerfile", b"upper")];
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&archive(files)).unwrap();
        for context in [archive(files), gzip.finish().unwrap()] {
            let found = |name| find(&context[..], name).unwrap();
            assert_eq!(found("").unwrap(), "upper");
            assert_eq!(found("./x/../a/b").unwrap(), "new");
            assert_eq!(found("other"), None);
        }
        assert_eq!(find(&archive(&files[..1])[..], "").unwrap().unwrap(), "lower");
        assert_eq!(find(&b"FROM scratch"[..], "").unwrap(), None);
        assert!(find(&b"\xfd7zXZ\0\0\0"[..], "").unwrap_err().message.contains("gzip"));
    }

    #[tokio::test]
    async fn end_of_build_context_is_withheld_from_builder_until_release() {
        let context_bytes = archive(&[("Dockerfile", b"FROM a"), ("large", &vec![7; 2 << 20])]);
        let frames =
            context_bytes.chunks(64 << 10).map(|chunk| Frame::data(Bytes::copy_from_slice(chunk)));
        let frames: Vec<io::Result<_>> = frames.map(Ok).collect();
        let (builder, mut received) = tokio::sync::mpsc::channel(100);
        let context =
            Context::new(Upload::new(StreamBody::new(tokio_stream::iter(frames))), builder);
        let (context, text) = context.scan(String::new()).await.unwrap();
        assert_eq!(text.unwrap(), "FROM a");
        let mut take = || -> Vec<u8> {
            std::iter::from_fn(|| received.try_recv().ok()).flat_map(Result::unwrap).collect()
        };
        let early = take();
        assert!(
            (1 << 20..=context_bytes.len() - HELD_MIN).contains(&early.len()),
            "{}",
            early.len()
        );
        context.release().await.unwrap();
        assert!([early, take()].concat() == context_bytes);
    }
}

#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn dockerfile_from_arbitrary_build_context_is_no_longer_than_input() {
        let seed = tests::archive(&[(&"d/".repeat(80), b""), ("Dockerfile", b"FROM a")]);
        berth_fuzz::Fuzz::new([seed]).run(|input| {
            let text = find(input, "").map_err(|error| error.message)?.ok_or("no Dockerfile")?;
            assert!(text.chars().count() <= input.len());
            Ok::<(), String>(())
        });
    }
}
