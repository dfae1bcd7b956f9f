//! Runs a Prometheus server that watches nodes.

use std::{collections::BTreeSet, fs, path::Path};

use serde_json::Value;
use tempfile::TempDir;

use crate::{http, ports, process::Process, tools, wait::eventually};

/// Prometheus server with the alerts of `monitoring/alerts.yml`, which fire without a delay here.
#[derive(Debug)]
pub struct Prometheus {
    process: Process,
    address: String,
    _folder: TempDir,
}

impl Prometheus {
    /// Starts a server for the HTTP ports of nodes.
    ///
    /// # Errors
    /// Returns an error if the program is missing.
    ///
    /// # Panics
    /// Panics if the server does not start.
    pub fn start(targets: &[String]) -> Result<Prometheus, String> {
        let mut command = tools::command("prometheus")?;
        let folder = tempfile::tempdir().unwrap();
        let alerts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../monitoring/alerts.yml");
        let alerts = fs::read_to_string(alerts).unwrap();
        let immediate = alerts.lines().filter(|line| !line.trim_start().starts_with("for: "));
        fs::write(folder.path().join("alerts.yml"), immediate.collect::<Vec<_>>().join("\n")).unwrap();
        let config = format!(
            "global: {{ scrape_interval: 500ms, evaluation_interval: 500ms }}\nrule_files: [alerts.yml]\n\
            scrape_configs:\n  - job_name: coracle\n    static_configs: [{{ targets: {targets:?} }}]\n"
        );
        fs::write(folder.path().join("prometheus.yml"), config).unwrap();
        let address = format!("127.0.0.1:{}", ports::free());
        command.current_dir(folder.path()).arg("--config.file=prometheus.yml").arg("--storage.tsdb.path=data");
        command.arg(format!("--web.listen-address={address}")).arg("--log.level=warn");
        let process =
            Process::start_guarded(&mut command, &folder.path().join("log")).map_err(|error| error.to_string())?;
        let server = Prometheus { process, address, _folder: folder };
        eventually("Prometheus watches all nodes", || {
            let found = server.query("/api/v1/query?query=sum(up)")?;
            let up = found["data"]["result"][0]["value"][1].as_str().map(str::to_owned);
            if up == Some(targets.len().to_string()) { Ok(()) } else { Err(found.to_string()) }
        });
        Ok(server)
    }

    fn query(&self, path: &str) -> Result<Value, String> {
        self.process.check().unwrap_or_else(|error| panic!("{error}"));
        let response = http::request(&self.address, "GET", path, "")?;
        serde_json::from_str(&response.body).map_err(|error| format!("{error}: {response:?}"))
    }

    /// Returns the alerts that fire, each with the node if it has one.
    ///
    /// # Errors
    /// Returns an error if the server does not respond.
    pub fn alerts(&self) -> Result<BTreeSet<(String, String)>, String> {
        let found = self.query("/api/v1/alerts")?;
        let label = |alert: &Value, name: &str| alert["labels"][name].as_str().unwrap_or_default().to_owned();
        let alerts = found["data"]["alerts"].as_array().ok_or_else(|| found.to_string())?;
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        Ok(firing.map(|alert| (label(alert, "alertname"), label(alert, "instance"))).collect())
    }

    /// Waits until an alert fires for a node, or for the cluster if `node` is empty.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    pub fn wait_for(&self, alert: &str, node: &str) {
        eventually(&format!("the alert {alert} fires"), || {
            let firing = self.alerts()?;
            if firing.contains(&(alert.to_owned(), node.to_owned())) { Ok(()) } else { Err(format!("{firing:?}")) }
        });
    }

    /// Waits until none of these alerts fires.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    pub fn wait_for_none(&self, alerts: &[&str]) {
        eventually(&format!("none of {alerts:?} fires"), || {
            let firing = self.alerts()?;
            if firing.iter().any(|(name, _)| alerts.contains(&&name[..])) { Err(format!("{firing:?}")) } else { Ok(()) }
        });
    }
}
