//! Opens an archive from its location and the options that go with it.

use std::path::PathBuf;

use clap::{Args, builder::FalseyValueParser};
use coracle_archive::{Archive, Directory, Keys, ObjectStore, S3};

use super::exit::{Code, Failure, Outcome};

/// The secrets that an archive may need, none of which is an argument itself.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ArchiveAccess {
    /// Key file of an encrypted archive
    #[arg(long, value_name = "FILE", env = "CORACLE_ARCHIVE_KEY", hide_env_values = true)]
    pub(crate) archive_key: Option<PathBuf>,
    /// Without AWS_ACCESS_KEY_ID, get S3 credentials from the cloud's metadata service
    #[arg(long, env = "CORACLE_ARCHIVE_DISCOVER_CREDENTIALS", value_parser = FalseyValueParser::new())]
    pub(crate) archive_discover_credentials: bool,
}

impl ArchiveAccess {
    /// Opens the archive at an `s3://` URL or in a directory, without contacting it.
    pub(crate) fn open(&self, place: &str) -> Outcome<Archive> {
        match place.split_once("://") {
            None => self.with_keys(Directory::new(place)),
            Some(("s3", _)) => {
                let store = S3::builder(place).discover_credentials(self.archive_discover_credentials).build();
                self.with_keys(store.map_err(|error| Failure::new(Code::Configuration, error.to_string()))?)
            }
            Some((scheme, _)) => {
                let text = format!("unsupported scheme {scheme:?}; an archive is a directory or s3://BUCKET/FOLDER");
                Err(Failure::new(Code::Usage, text).hint("For an S3 server other than Amazon's, set AWS_ENDPOINT_URL."))
            }
        }
    }

    fn with_keys(&self, store: impl ObjectStore) -> Outcome<Archive> {
        let Some(path) = &self.archive_key else { return Ok(Archive::plaintext(store)) };
        let keys = Keys::read(path).map_err(|error| Failure::new(Code::Configuration, error.to_string()))?;
        Ok(Archive::encrypted(store, keys))
    }
}
