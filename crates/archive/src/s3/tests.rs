//! The client against a scripted server.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    thread,
};

use parking_lot::Mutex;

use super::*;
use crate::store::Fault;

const CLUSTER: &str = "00000000000000ab";

/// A server that sends its responses in order, one for each connection.
struct Server {
    endpoint: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    fn start(responses: impl IntoIterator<Item = (u16, String)>) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server =
            Server { endpoint: format!("http://{}", listener.local_addr().unwrap()), requests: Arc::default() };
        let requests = server.requests.clone();
        let responses = Vec::from_iter(responses);
        thread::spawn(move || {
            for (status, body) in responses {
                let mut stream = BufReader::new(listener.accept().unwrap().0);
                let mut request = String::new();
                while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).unwrap() > 0 {}
                let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                stream.by_ref().take(length.unwrap_or(0)).read_to_string(&mut request).unwrap();
                requests.lock().push(request);
                let head = format!("HTTP/1.1 {status} -\r\nconnection: close\r\netag: \"1\"");
                write!(stream.get_mut(), "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
            }
        });
        server
    }

    fn builder(&self, variables: &[(&str, &str)]) -> S3Builder {
        let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        S3Builder::with_variables("s3://backups/my shop/".to_owned(), variables).endpoint(&self.endpoint)
    }

    fn store(&self) -> S3 {
        self.builder(&[]).credentials("id", "hush").build().unwrap()
    }

    fn request(&self, number: usize) -> String {
        self.requests.lock()[number].clone()
    }
}

fn refusal(status: u16, code: &str, message: &str) -> (u16, String) {
    let fields = format!("<Code>{code}</Code><Message>{message}</Message><Token-0>hush</Token-0>");
    (status, format!("<?xml version=\"1.0\"?>\n<Error>{fields}</Error>"))
}

/// Returns a listing's page. A name that ends in a slash is a folder.
fn page(is_truncated: bool, token: &str, names: &[&str]) -> (u16, String) {
    let entry = |name: &&str| {
        if name.ends_with('/') {
            return format!("<CommonPrefixes><Prefix>my shop/{name}</Prefix></CommonPrefixes>");
        }
        let time = "<LastModified>2027-01-02T09:30:00.000Z</LastModified>";
        format!("<Contents><Key>my shop/{name}</Key>{time}<Size>1</Size></Contents>")
    };
    let entries = String::from_iter(names.iter().map(entry));
    let end =
        format!("<IsTruncated>{is_truncated}</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>");
    (200, format!("<ListBucketResult>{end}{entries}</ListBucketResult>"))
}

fn names(store: &S3, folder: &str) -> Vec<String> {
    store.list(folder).unwrap().into_iter().map(|object| object.name).collect()
}

#[tokio::test]
async fn c40_error_has_the_code_and_the_message_but_not_the_token() {
    let server = Server::start([refusal(400, "ExpiredToken", "The token hush\nhas expired.")]);
    let builder = server.builder(&[
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "hush"),
        ("AWS_SESSION_TOKEN", "hush"),
    ]);
    assert!(!format!("{builder:?}").contains("hush"));
    let store = builder.build().unwrap();
    let error = store.get("a/b").unwrap_err().to_string();
    assert!(error.ends_with("400 Bad Request: ExpiredToken: The token … has expired."), "{error}");
    assert!(!format!("{error} {store:?}").contains("hush"));
    assert!(server.request(0).starts_with("GET /backups/my%20shop/a/b HTTP/1.1"));
}

#[test]
fn errors_are_temporary_missing_cold_or_refused() {
    for (status, code, fault) in [
        (503, "SlowDown", Fault::Temporary),
        (400, "RequestTimeout", Fault::Temporary),
        (404, "NoSuchKey", Fault::Missing),
        (403, "InvalidObjectState", Fault::Cold),
        (403, "AccessDenied", Fault::Refused),
        (404, "NoSuchBucket", Fault::Refused),
        (501, "NotImplemented", Fault::Refused),
    ] {
        let server = Server::start(vec![refusal(status, code, ""); 1 + builder::QUICK_RETRIES]);
        assert_eq!(Fault::of(&server.store().get("a").unwrap_err()), fault, "{code}");
    }
}

#[test]
fn c40_listing_continues_until_no_name_follows() {
    let pages = [page(true, "next", &["a/1"]), page(true, "", &["a/2"]), page(false, "", &["a/3"])];
    let server = Server::start(pages.into_iter().chain([page(false, "", &["a/4"]), page(false, "", &[])]));
    assert_eq!(names(&server.store(), "a"), ["a/1", "a/2", "a/3", "a/4"]);
    assert!(server.request(1).contains("continuation-token=next"));
    assert!(server.request(3).contains("start-after=my+shop%2Fa%2F3"), "{}", server.request(3));
}

#[test]
fn c40_listing_that_cannot_be_continued_fails() {
    for response in [page(true, "", &["a/1"]), page(true, "same", &["a/1"]), refusal(200, "InternalError", "")] {
        let server = Server::start(vec![response; 2]);
        let error = server.store().list("a").unwrap_err().to_string();
        assert!(error.contains("invalid listing"), "{error}");
    }
}

#[test]
fn listing_skips_foreign_folders_and_survives_odd_names() {
    let [folder, odd, own] = ["", "/notes", "1/object"].map(|name| format!("{CLUSTER}/{name}"));
    let root = page(false, "", &["/", "../", &folder, "backups/", "bell&#x7;"]);
    let server = Server::start([root, page(false, "", &[]), page(false, "", &[&odd, &own]), page(false, "", &[])]);
    assert_eq!(names(&server.store(), ""), [odd, own]);
    assert!(server.request(0).contains("delimiter=%2F") && server.request(2).contains(CLUSTER));
}

#[test]
fn upload_has_a_checksum_unless_that_is_disabled() {
    let server = Server::start(vec![(200, String::new()); 2]);
    server.store().put("a", b"content").unwrap();
    assert!(server.request(0).contains("x-amz-checksum-sha256: "));
    let builder = server.builder(&[("AWS_REQUEST_CHECKSUM_CALCULATION", "WHEN_REQUIRED")]);
    builder.credentials("id", "hush").build().unwrap().put("a", b"content").unwrap();
    assert!(!server.request(1).contains("x-amz-checksum"));
}

#[test]
fn objects_are_deleted_in_batches_and_one_refusal_is_an_error() {
    let refused = "<Error><Key>my shop/1000</Key><Code>AccessDenied</Code><Message>It is locked</Message></Error>";
    let results = ["<Deleted><Key>my shop/0</Key></Deleted>", refused];
    let server = Server::start(results.map(|result| (200, format!("<DeleteResult>{result}</DeleteResult>"))));
    let names = Vec::from_iter((0..1001).map(|number| number.to_string()));
    let error = server.store().delete_many(&names).unwrap_err().to_string();
    assert!(error.contains("It is locked"), "{error}");
    assert_eq!([0, 1].map(|number| server.request(number).matches("<Key>").count()), [1000, 1]);
}

#[test]
fn renewed_session_token_is_read_from_its_file() {
    let server = Server::start(vec![(200, String::new()); 2]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let renew = |token: &str| {
        let key = "aws_access_key_id = id\naws_secret_access_key = hush";
        let text =
            format!("\u{feff}[shop]\r\n{key}\naws_session_token = {token}\n[default]\n{key}\naws_session_token = x");
        fs::write(&file, text).unwrap();
    };
    let variables = [("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap()), ("AWS_PROFILE", "shop")];
    assert!(server.builder(&variables).build().unwrap_err().to_string().ends_with("has no access key"));
    let misplaced = server.builder(&[("AWS_SHARED_CREDENTIALS_FILE", "aws_secret_access_key = hush")]).build();
    assert!(!misplaced.unwrap_err().to_string().contains("hush"));
    renew("unused");
    let store = server.builder(&variables).build().unwrap();
    for (number, token) in ["first==", "second=="].into_iter().enumerate() {
        renew(token);
        store.put("a", b"").unwrap();
        assert!(server.request(number).contains(&format!("x-amz-security-token: {token}\r\n")));
    }
}
