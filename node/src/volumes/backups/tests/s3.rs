//! A mock S3 server with one bucket, which returns two entries per listing page.

use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::net::TcpListener;

const PAGE: usize = 2;

pub struct MockS3 {
    pub address: String,
    bucket: Arc<Mutex<Bucket>>,
}

#[derive(Default)]
pub struct Bucket {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// Number of further PUT requests to accept before denying them.
    pub puts_left: usize,
    /// Number of upcoming requests that fail with status 500.
    pub failures_left: usize,
    /// Keys of archived objects, which appear in listings but cannot be read until they are written
    /// again.
    pub archived: BTreeSet<String>,
    /// Objects that were written a second after all others.
    pub newer: BTreeSet<String>,
    /// The error status to return for each unsupported method.
    pub unsupported: BTreeMap<&'static str, u16>,
    /// The methods of the requests received so far.
    pub methods: Vec<String>,
}

impl MockS3 {
    pub async fn start() -> MockS3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let bucket = Bucket { puts_left: usize::MAX, ..Bucket::default() };
        let bucket = Arc::new(Mutex::new(bucket));
        tokio::spawn(serve(listener, Arc::clone(&bucket)));
        MockS3 { address, bucket }
    }

    pub fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }
}

async fn serve(listener: TcpListener, bucket: Arc<Mutex<Bucket>>) {
    while let Ok((connection, _)) = listener.accept().await {
        let bucket = Arc::clone(&bucket);
        let service = service_fn(move |request| answer(Arc::clone(&bucket), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
    }
}

async fn answer(
    bucket: Arc<Mutex<Bucket>>,
    request: Request<Incoming>,
) -> Result<Response<Full<bytes::Bytes>>, hyper::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let url: reqwest::Url = format!("http://store{}", head.uri).parse().unwrap();
    let query = url.query_pairs().into_owned().collect();
    let key = url.path().strip_prefix("/backups").unwrap().trim_start_matches('/');
    let (status, text) = bucket.lock().unwrap().answer(head.method.as_str(), key, &query, &body);
    let answer = Response::builder().status(status).header("etag", "\"e\"");
    if let Some(range) = head.headers.get("range").filter(|_| status == 200) {
        assert_eq!(range, "bytes=0-0");
        let answer =
            answer.status(206).header("content-range", format!("bytes 0-0/{}", text.len()));
        return Ok(answer.body(Full::new(text[..1].to_vec().into())).unwrap());
    }
    Ok(answer.body(Full::new(text.into())).unwrap())
}

impl Bucket {
    fn answer(
        &mut self,
        method: &str,
        key: &str,
        query: &BTreeMap<String, String>,
        body: &[u8],
    ) -> (u16, Vec<u8>) {
        if self.failures_left > 0 {
            self.failures_left -= 1;
            return (500, Vec::new());
        }
        self.methods.push(method.to_owned());
        match method {
            _ if self.unsupported.contains_key(method) => (self.unsupported[method], Vec::new()),
            "GET" if self.archived.contains(key) => {
                (403, "<Error><Code>InvalidObjectState</Code></Error>".into())
            }
            "DELETE" => {
                self.objects.remove(key);
                (204, Vec::new())
            }
            "PUT" if self.puts_left == 0 => {
                let error_body = "<Error><Code>AccessDenied</Code><Key>hush-id</Key></Error>";
                (403, error_body.into())
            }
            "PUT" => {
                self.puts_left -= 1;
                self.archived.remove(key);
                self.objects.insert(key.to_owned(), body.to_vec());
                (200, Vec::new())
            }
            "GET" if key.is_empty() => (200, self.list(query).into()),
            "GET" => self.objects.get(key).map_or((404, Vec::new()), |it| (200, it.clone())),
            "POST" => (200, self.delete(std::str::from_utf8(body).unwrap()).into()),
            other => panic!("{other} {key}"),
        }
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let (prefix, folders) = (query["prefix"].as_str(), query.contains_key("delimiter"));
        let keys = self.objects.keys().filter(|key| key.starts_with(prefix));
        let entries: BTreeSet<&str> = keys
            .map(|key| match key[prefix.len()..].find('/') {
                Some(at) if folders => &key[..=prefix.len() + at],
                _ => key.as_str(),
            })
            .collect();
        let after = query.get("continuation-token").map_or("", String::as_str);
        let rest: Vec<&str> = entries.into_iter().filter(|entry| *entry > after).collect();
        let mut text = String::from("<ListBucketResult>");
        for entry in rest.iter().take(PAGE) {
            if entry.ends_with('/') {
                write!(text, "<CommonPrefixes><Prefix>{entry}</Prefix></CommonPrefixes>").unwrap();
            } else {
                let size = self.objects[*entry].len();
                let second = u8::from(self.newer.contains(*entry));
                write!(
                    text,
                    "<Contents><Key>{entry}</Key><Size>{size}</Size><ETag>e</ETag>\
                     <LastModified>2026-12-17T08:41:2{second}.000Z</LastModified></Contents>"
                )
                .unwrap();
            }
        }
        if rest.len() > PAGE {
            let last = rest[PAGE - 1];
            write!(text, "<NextContinuationToken>{last}</NextContinuationToken>").unwrap();
        }
        text + "</ListBucketResult>"
    }

    fn delete(&mut self, request_body: &str) -> String {
        let mut text = String::from("<DeleteResult>");
        for key in request_body.split("<Key>").skip(1) {
            let key = key.split("</Key>").next().unwrap();
            self.objects.remove(key);
            write!(text, "<Deleted><Key>{key}</Key></Deleted>").unwrap();
        }
        text + "</DeleteResult>"
    }
}
