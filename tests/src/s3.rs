//! Runs SeaweedFS as an S3 server on loopback.

use std::{env, fs, process::Command};

use serde_json::json;
use tempfile::TempDir;

use crate::{http, ports, process::Process, scope::skip, tools, wait::eventually};

/// The URL of a folder in the server's only bucket.
pub const ARCHIVE: &str = "s3://backups/shop";
/// The ID of the only access key.
pub const KEY_ID: &str = "archiver";
/// That key's secret.
pub const SECRET_KEY: &str = "secret-of-the-test";

/// An S3 server. Its data is deleted when this is dropped.
#[derive(Debug)]
pub struct S3Server {
    _process: Process,
    /// The S3 port.
    pub port: u16,
    grpc_ports: [(&'static str, u16); 4],
    _folder: TempDir,
}

impl S3Server {
    /// Starts a server, or reports a skip if the program is missing.
    ///
    /// # Panics
    /// Panics if the server does not start.
    pub fn start() -> Option<S3Server> {
        let program = env::var_os("CORACLE_TEST_SEAWEEDFS").map(Command::new).or_else(|| tools::installed("weed"));
        let Some(mut command) = program else {
            skip("seaweedfs", "weed is not installed; `cargo xtask test --full` downloads it with micromamba");
            return None;
        };
        let folder = tempfile::tempdir().unwrap();
        let credentials = json!({ "accessKey": KEY_ID, "secretKey": SECRET_KEY });
        let identity = json!({ "name": KEY_ID, "credentials": [credentials], "actions": ["Read", "Write", "List"] });
        fs::write(folder.path().join("s3.json"), json!({ "identities": [identity] }).to_string()).unwrap();
        command.current_dir(folder.path()).args(["server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false"]);
        command.args(["-master.peers=none", "-master.volumeSizeLimitMB=64", "-volume.minFreeSpace=64MiB"]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        let services = ["master", "volume", "filer", "s3"];
        let http_ports = services.map(|service| (service, ports::free()));
        let grpc_ports = services.map(|service| (service, ports::free()));
        command.args(http_ports.map(|(service, port)| format!("-{service}.port={port}")));
        command.args(grpc_ports.map(|(service, port)| format!("-{service}.port.grpc={port}")));
        let process = Process::start_guarded(&mut command, &folder.path().join("log")).unwrap();

        let [.., filer, address] = http_ports.map(|(_, port)| format!("127.0.0.1:{port}"));
        eventually("the S3 server has its bucket", || {
            process.check().unwrap_or_else(|error| panic!("{error}"));
            http::request(&address, "GET", "/status", "")?;
            // A file's folder becomes a bucket.
            let response = http::request(&filer, "PUT", "/buckets/backups/README", "Not part of an archive.")?;
            if response.status == 201 { Ok(()) } else { Err(response.body) }
        });
        Some(S3Server { _process: process, port: http_ports[3].1, grpc_ports, _folder: folder })
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // No option moves these sockets.
        for (service, port) in self.grpc_ports {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"));
        }
    }
}
