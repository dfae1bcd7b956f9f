//! Provides third-party programs for tests.

use std::path::PathBuf;

use anyhow::Result;

use crate::{bench, conda, redis, tools};

const ETCD_VARIABLE: &str = "CORACLE_TEST_ETCD";
const HELM_VARIABLE: &str = "CORACLE_TEST_HELM";
const HELM_VERSION: &str = "4.2.0";
const SEAWEEDFS_VARIABLE: &str = "CORACLE_TEST_SEAWEEDFS";
const SEAWEEDFS_VERSION: &str = "4.18";

/// Returns the variables for installed programs that tests cannot find by themselves.
pub(super) fn installed() -> Vec<(&'static str, PathBuf)> {
    bench::installed_etcd().map(|etcd| (ETCD_VARIABLE, etcd)).into_iter().collect()
}

/// Downloads the missing programs, and returns their variables. Tests skip if a download fails.
pub(super) fn download() -> Vec<(&'static str, PathBuf)> {
    if cfg!(target_os = "linux") {
        reported(tools::run());
    }
    let programs = [
        (redis::SERVER_VARIABLE, redis::server()),
        (ETCD_VARIABLE, bench::etcd()),
        (HELM_VARIABLE, helm()),
        (SEAWEEDFS_VARIABLE, seaweedfs()),
    ];
    programs.into_iter().filter_map(|(variable, program)| Some((variable, reported(program)?))).collect()
}

fn helm() -> Result<PathBuf> {
    Ok(conda::provide(&["kubernetes-helm".to_owned()], HELM_VERSION, &[])?.join("bin/helm"))
}

/// Returns an S3 server.
fn seaweedfs() -> Result<PathBuf> {
    Ok(conda::provide(&["seaweedfs".to_owned()], SEAWEEDFS_VERSION, &[])?.join("bin/weed"))
}

fn reported<T>(result: Result<T>) -> Option<T> {
    result.inspect_err(|error| println!("== {error:#}")).ok()
}
