//! Typed accessors for the fields that are strings on the wire.

use std::fmt;

use crate::client::{Member, UserRole};

/// Defines an enum for the values of a string field, and an accessor with the field's name.
macro_rules! string_enum {
    ($(#[$doc:meta])* $name:ident for $message:ident.$field:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl $name {
            /// Returns the string that represents this value on the wire.
            pub fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl $message {
            #[doc = concat!("Returns the `", stringify!($field), "` field as an enum, or `None` if it is empty or unknown to this version.")]
            pub fn $field(&self) -> Option<$name> {
                match self.$field.as_str() {
                    $($text => Some($name::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

string_enum! {
    /// A member's role in the cluster configuration.
    MemberRole for Member.role {
        /// Votes and counts towards the quorum.
        Voter = "voter",
        /// Replicates the log but does not vote.
        Learner = "learner",
        /// A learner that becomes a voter once it has caught up.
        Promotable = "promotable",
        /// A voter that is about to be removed.
        Retiring = "retiring",
        /// A voter that is about to become a learner.
        Demoting = "demoting",
    }
}

string_enum! {
    /// A member's replication state, as the leader sees it.
    MemberState for Member.state {
        /// The leader itself.
        Leading = "leading",
        /// Receiving log entries.
        Replicating = "replicating",
        /// Receiving a snapshot.
        Installing = "installing",
        /// Not responding.
        Silent = "silent",
    }
}

string_enum! {
    /// The permission that a user's role grants.
    Right for UserRole.right {
        /// Read the keys with the role's prefix.
        Read = "read",
        /// Read and write the keys with the role's prefix.
        Write = "write",
        /// Access all keys and administer the cluster.
        Admin = "admin",
        /// Take backups.
        Backup = "backup",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accessors_parse_known_strings_only() {
        let member = |role: &str, state: &str| Member { role: role.into(), state: state.into(), ..Member::default() };
        let known = member("promotable", "installing");
        assert_eq!((known.role(), known.state()), (Some(MemberRole::Promotable), Some(MemberState::Installing)));
        let unknown = member("witness", "");
        assert_eq!((unknown.role(), unknown.state()), (None, None));
        assert_eq!(UserRole { right: Right::Admin.to_string(), ..UserRole::default() }.right(), Some(Right::Admin));
    }
}
