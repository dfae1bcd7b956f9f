//! A progress file, from which an interrupted command resumes.

use std::{fs, io::ErrorKind, path::PathBuf, time::Duration};

use coracle::client::Client;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    commands::output::with_suffix,
    common::{
        connect::cluster_id,
        exit::{Code, Failure, Outcome},
        input,
    },
};

/// The `--resume` file, if the user has named one.
pub(super) struct StateFile(pub(super) Option<PathBuf>);

impl StateFile {
    /// Returns the recorded progress, or `None` for a new command.
    pub(super) fn read<T: DeserializeOwned>(&self) -> Outcome<Option<T>> {
        let Some(path) = &self.0 else { return Ok(None) };
        let Some(text) = input::text_if_exists(path)? else { return Ok(None) };
        serde_json::from_str(&text).map(Some).map_err(|error| {
            let text = format!("{} is not a --resume file for this command: {error}", path.display());
            Failure::new(Code::Usage, text).hint("Pass another file to --resume, or delete this one to start over.")
        })
    }

    /// Returns the cluster ID to record. Fails if the progress so far was made on another cluster.
    pub(super) async fn check_cluster(
        &self,
        client: &Client,
        recorded: Option<u64>,
        timeout: Duration,
    ) -> Outcome<Option<u64>> {
        if self.0.is_none() {
            return Ok(None);
        }
        let id = cluster_id(client, timeout).await?;
        if recorded.is_none_or(|recorded| recorded == id) {
            return Ok(Some(id));
        }
        Err(Failure::new(Code::Usage, "cannot resume: the interrupted command used another cluster")
            .hint("Check --endpoints, or delete the --resume file to start over."))
    }

    /// Replaces the recorded progress.
    pub(super) fn write(&self, progress: &impl Serialize) -> Outcome {
        let Some(path) = &self.0 else { return Ok(()) };
        let new = with_suffix(path, ".new");
        let text = serde_json::to_vec(progress).unwrap_or_default();
        // The file is complete at any time, even if the process is killed here.
        let written = crate::common::secrets::write_private(&new, &text).and_then(|_| fs::rename(&new, path));
        written.map_err(|error| Failure::io(format_args!("could not write {}", path.display()), &error))
    }

    /// Deletes the file once the command has finished.
    pub(super) fn remove(&self) -> Outcome {
        let Some(path) = &self.0 else { return Ok(()) };
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(Failure::io(format_args!("could not delete {}", path.display()), &error))
            }
            _ => Ok(()),
        }
    }
}
