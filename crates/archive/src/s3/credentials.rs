//! Credentials in a file, which another program can renew while a node runs.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    sync::Arc,
};

use async_trait::async_trait;
use object_store::{CredentialProvider, aws::AwsCredential};

/// A profile in a file with the format of `~/.aws/credentials`. It is read for each request.
#[derive(Clone, Debug)]
pub(super) struct CredentialsFile {
    pub(super) path: String,
    pub(super) profile: String,
}

impl CredentialsFile {
    pub(super) fn read(&self) -> io::Result<AwsCredential> {
        let CredentialsFile { path, profile } = self;
        // The variable may hold the file's content instead of its path.
        let failed =
            |kind, why| io::Error::new(kind, format!("cannot read the file in AWS_SHARED_CREDENTIALS_FILE: {why}"));
        let text = fs::read_to_string(path).map_err(|error| failed(error.kind(), error.to_string()))?;
        let heading = format!("[{profile}]");
        let lines =
            text.trim_start_matches('\u{feff}').lines().map(str::trim).skip_while(|line| *line != heading).skip(1);
        let settings = lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
        let settings = BTreeMap::from_iter(settings.map(|(name, value)| (name.trim(), value.trim())));
        let get = |name| settings.get(name).filter(|value| !value.is_empty()).map(|value| value.to_string());
        let (Some(key_id), Some(secret_key)) = (get("aws_access_key_id"), get("aws_secret_access_key")) else {
            return Err(failed(ErrorKind::InvalidInput, format!("profile {profile:?} has no access key")));
        };
        checked(AwsCredential { key_id, secret_key, token: get("aws_session_token") })
    }
}

#[async_trait]
impl CredentialProvider for CredentialsFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.read().map(Arc::new).map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })
    }
}

/// Rejects values that do not fit into a header, on which the client would panic.
pub(super) fn checked(credential: AwsCredential) -> io::Result<AwsCredential> {
    let is_graphic = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_graphic(&credential.key_id) && credential.token.as_deref().is_none_or(is_graphic) {
        return Ok(credential);
    }
    Err(io::Error::new(ErrorKind::InvalidInput, "the S3 access key ID or session token contains an invalid character"))
}
