//! Credentials, which the client sends with each request.

use std::fmt;

use base64::{Engine, prelude::BASE64_STANDARD};
use tonic::metadata::{Ascii, MetadataValue};

use crate::ConnectError;

/// A user's credentials. Not needed when authenticating with a client certificate.
///
/// Without TLS, anyone on the network path to the nodes can read them.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Credentials {
    /// A user name and password.
    Password {
        /// The user name.
        user: String,
        /// The password.
        password: String,
    },
    /// A bearer token.
    Token(String),
}

impl Credentials {
    /// Returns the `authorization` metadata value.
    pub(crate) fn to_metadata(&self) -> Result<MetadataValue<Ascii>, ConnectError> {
        let text = match self {
            Credentials::Password { user, password } => {
                format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
            }
            Credentials::Token(token) => format!("Bearer {token}"),
        };
        let mut value: MetadataValue<Ascii> = text.parse().map_err(|_| ConnectError::Token)?;
        // Sensitive values stay out of HTTP/2's header compression tables.
        value.set_sensitive(true);
        Ok(value)
    }
}

impl fmt::Debug for Credentials {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Password { user, .. } => {
                f.debug_struct("Password").field("user", user).finish_non_exhaustive()
            }
            Credentials::Token(_) => f.debug_struct("Token").finish_non_exhaustive(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_have_the_form_of_http_and_are_not_shown() {
        let password = Credentials::Password { user: "ada".to_owned(), password: "pä:xx".to_owned() };
        let value = password.to_metadata().unwrap();
        assert_eq!(value.to_str().unwrap(), "Basic YWRhOnDDpDp4eA==");
        let token = Credentials::Token("secret".to_owned());
        assert_eq!(token.to_metadata().unwrap().to_str().unwrap(), "Bearer secret");
        let shown = format!("{password:?} {token:?} {value:?}");
        assert!(
            shown.contains("ada") && !shown.contains("xx") && !shown.contains("YWRh") && !shown.contains("secret"),
            "{shown}"
        );
        assert_eq!(Credentials::Token("a\nb".to_owned()).to_metadata(), Err(ConnectError::Token));
    }
}
