//! A command or subcommand, as `COMMAND` classifies it.

use bytes::Bytes;
use coracle_level::procedure::Margin;

use super::attributes::{CATEGORIES, FLAGS, KEY_FLAGS, LATER_KEY_FLAGS};
use crate::{
    command::{Flags, Keys, Run, Spec, subcommand::Subcommand},
    connection::{clients, cluster, sentinel, server},
};

const HELP: &Subcommand = &("HELP", 2, "", "Print this help.");

#[derive(Clone, Copy)]
pub(in crate::connection) struct Entry {
    pub(super) spec: &'static Spec,
    pub(super) subcommand: Option<&'static Subcommand>,
}

/// Returns a command's subcommands, other than `HELP`.
pub(in crate::connection) fn subcommands(spec: &Spec) -> &'static [Subcommand] {
    if !matches!(spec.run, Run::Connection(_)) {
        return spec.subcommands;
    }
    match spec.name {
        "acl" => server::ACL,
        "client" => clients::SUBCOMMANDS,
        "cluster" => cluster::SUBCOMMANDS,
        "command" => super::SUBCOMMANDS,
        "config" => server::CONFIG,
        "latency" => server::LATENCY,
        "module" => server::MODULE,
        "sentinel" => sentinel::SUBCOMMANDS,
        "slowlog" => server::SLOWLOG,
        _ => &[],
    }
}

impl Entry {
    /// Returns a request's subcommand if it names a supported one, and its command otherwise.
    pub(in crate::connection) fn of(spec: &'static Spec, request: &[Bytes]) -> Entry {
        let command = Entry { spec, subcommand: None };
        request.get(1).and_then(|name| command.child(name)).unwrap_or(command)
    }

    pub(super) fn child(self, name: &[u8]) -> Option<Entry> {
        self.children().find(|it| it.subcommand_name().is_some_and(|it| name.eq_ignore_ascii_case(it.as_bytes())))
    }

    pub(super) fn children(self) -> impl Iterator<Item = Entry> {
        let all = if self.subcommand.is_none() { subcommands(self.spec) } else { &[] };
        all.iter().chain(all.first().map(|_| HELP)).map(move |it| Entry { subcommand: Some(it), ..self })
    }

    pub(in crate::connection) fn subcommand_name(self) -> Option<&'static str> {
        self.subcommand.map(|(name, ..)| *name)
    }

    /// Returns a name such as `get` or `client|list`.
    pub(super) fn name(self) -> String {
        match self.subcommand_name() {
            Some(name) => format!("{}|{}", self.spec.name, name.to_ascii_lowercase()),
            None => self.spec.name.to_owned(),
        }
    }

    /// Returns whether the entry only groups subcommands.
    fn is_container(self) -> bool {
        self.children().next().is_some()
    }

    fn is_help(self) -> bool {
        self.subcommand == Some(HELP)
    }

    /// Returns whether the arguments may be secrets: those of administrative commands, and of unsupported subcommands
    /// such as `ACL SETUSER`.
    pub(in crate::connection) fn is_secret(self) -> bool {
        self.is_container() || FLAGS.of(&self.name()).contains(&"admin")
    }

    pub(in crate::connection) fn uses_keyspace(self) -> bool {
        self.spec.may_write() || self.reads_keys()
    }

    /// Returns whether the command reads keys and changes none, so that a cluster client may send it to a replica.
    fn reads_keys(self) -> bool {
        let has_data = matches!(self.spec.run, Run::Data(_) | Run::Serviced(_));
        has_data && !self.spec.may_write() && !matches!(self.spec.family(), "connection" | "pubsub" | "server")
    }

    pub(super) fn keys(self) -> Keys {
        let Some((name, ..)) = self.subcommand else {
            return if self.is_container() { Keys::None } else { self.spec.keys };
        };
        let request = [self.spec.name, name, "key"].map(Bytes::from);
        let has_key = self.subcommand.is_some_and(|(_, arity, ..)| arity.abs() > 2)
            && self.spec.keys.positions(&request).is_some_and(|positions| !positions.is_empty());
        if has_key { Keys::Range(2, 2, 1) } else { Keys::None }
    }

    /// Returns the flags of the first key, and those of the later ones.
    pub(super) fn key_flags(self) -> [Vec<&'static str>; 2] {
        let first = match KEY_FLAGS.of(&self.name()) {
            listed if !listed.is_empty() => listed,
            _ if self.spec.may_write() => vec!["RW", "access", "update"],
            _ => vec!["RO", "access"],
        };
        let later = LATER_KEY_FLAGS.of(&self.name());
        [first.clone(), if later.is_empty() { first } else { later }]
    }

    pub(super) fn flags(self) -> Vec<&'static str> {
        let spec = self.spec;
        let listed = FLAGS.of(&self.name());
        if self.is_help() {
            return vec!["loading", "stale"];
        }
        if self.is_container() {
            return listed;
        }
        let request = [spec.name, self.subcommand_name().unwrap_or_default()].map(Bytes::from);
        let derived = [
            ("write", spec.has(Flags::WRITE)),
            ("readonly", self.reads_keys() && (self.subcommand.is_none() || !matches!(self.keys(), Keys::None))),
            ("denyoom", spec.margin(&request) == Margin::None),
            ("pubsub", spec.family() == "pubsub"),
            ("noscript", spec.has(Flags::NO_SCRIPT)),
            // A flush may wait internally, but not for other clients.
            ("blocking", spec.has(Flags::BLOCKING) && !matches!(spec.keys, Keys::None)),
            ("movablekeys", !matches!(self.keys(), Keys::None | Keys::Range(..))),
        ];
        derived.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).chain(listed).collect()
    }

    /// Returns the ACL categories, without their `@`.
    pub(super) fn categories(self) -> Vec<&'static str> {
        let flags = self.flags();
        let listed = CATEGORIES.of(&self.name());
        let has = |flag| flags.contains(&flag);
        let family = match self.spec.family() {
            _ if self.is_container() || matches!(self.spec.name, "memory" | "sort" | "sort_ro") => None,
            "generic" => (!matches!(self.spec.name, "hscan" | "sscan" | "zscan")).then_some("keyspace"),
            "pubsub" => has("pubsub").then_some("pubsub"),
            "server" => None,
            "sorted-set" => Some("sortedset"),
            "transactions" => Some("transaction"),
            family => Some(family),
        };
        let derived = [
            ("read", has("readonly") && !self.spec.has(Flags::SCRIPTING)),
            ("write", has("write")),
            ("admin", has("admin")),
            ("fast", has("fast")),
            ("slow", !has("fast")),
            ("blocking", has("blocking")),
            ("dangerous", has("admin")),
        ];
        let derived = derived.into_iter().filter(|(_, is_set)| *is_set).map(|(category, _)| category);
        family.into_iter().chain(derived).chain(listed).collect()
    }
}
