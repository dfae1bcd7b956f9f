//! The commands that a member announces, and the rule that keeps a forgotten attribute from stopping the others (C20).

use bytes::Bytes;
use coracle_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::{Method, codec::Encoding};

const SCALARS: [&str; 15] =
    ["String", "bool", "char", "f32", "f64", "u8", "u16", "u32", "u64", "u128", "i8", "i16", "i32", "i64", "i128"];

/// A command, as the log stores it.
#[derive(Serialize, Deserialize)]
struct Signature {
    name: String,
    since: u32,
    is_retired: bool,
    /// Each argument's name, version and [`shape`], in the order of the names.
    arguments: Vec<(String, u32, String)>,
}

impl Signature {
    fn is_accepted_at(&self, version: u32) -> bool {
        !self.is_retired && self.since <= version
    }

    fn shape_of(&self, argument: &str) -> Option<&str> {
        self.arguments.iter().find(|(name, ..)| name == argument).map(|(_, _, shape)| &shape[..])
    }

    /// Returns an argument that exists at `version`, and whose shape in `other`, if it has one, is wrong.
    fn find_argument(&self, other: &Signature, version: u32, is_wrong: fn(&str, Option<&str>) -> bool) -> Option<&str> {
        let mut arguments = self.arguments.iter().filter(|(_, since, _)| *since <= version);
        arguments.find(|(name, _, shape)| is_wrong(shape, other.shape_of(name))).map(|(name, ..)| &name[..])
    }
}

/// Returns a type's outer layers, as far as they are standard types, such as `Option<Vec<` for `Option<Vec<Job>>`. Any
/// other name may be an alias or have been renamed, so it must not count.
fn shape(type_name: &str) -> String {
    let mut shape = String::new();
    for layer in type_name.split('<') {
        match layer.trim_end_matches('>').rsplit("::").next().unwrap_or_default() {
            name @ ("Option" | "Vec") => shape.extend([name, "<"]),
            "usize" => return shape + "u64>",
            "isize" => return shape + "i64>",
            name if SCALARS.contains(&name) => return shape + name + ">",
            _ => break,
        }
    }
    shape
}

fn is_retyped(own: &str, other: Option<&str>) -> bool {
    other.is_some_and(|other| {
        own.starts_with("Option<") != other.starts_with("Option<")
            || !(own.starts_with(other) || other.starts_with(own))
    })
}

/// Encodes the commands in the order of their names. The result is empty if there are no methods.
pub(crate) fn encode(methods: &[Method]) -> Bytes {
    let signature = |method: &Method| {
        let mut arguments: Vec<_> =
            method.arguments.iter().map(|it| (it.name.to_owned(), it.since, shape(it.type_name))).collect();
        arguments.sort();
        Signature { name: method.name.to_owned(), since: method.since, is_retired: method.is_retired, arguments }
    };
    let mut signatures: Vec<_> = methods.iter().filter(|method| method.is_command).map(signature).collect();
    signatures.sort_by(|a, b| a.name.cmp(&b.name));
    let mut out = Vec::new();
    if !methods.is_empty() {
        Encoding::Lossless.encode(&signatures, &mut out).expect("strings and numbers always encode");
    }
    out.into()
}

/// One member's release.
pub(crate) struct Release {
    version: u32,
    commands: Vec<Signature>,
}

impl Release {
    pub(crate) fn decode(version: u32, signatures: &[u8]) -> Option<Release> {
        Encoding::Lossless.decode(signatures).ok().map(|commands| Release { version, commands })
    }

    fn find(&self, name: &str) -> Option<&Signature> {
        self.commands.iter().find(|command| command.name == name)
    }

    /// Returns how to fix this release if it cannot run beside `member`'s: whatever one of them accepts at a version
    /// that both support, the other must know.
    pub(crate) fn conflict(&self, member: NodeId, other: &Release) -> Option<String> {
        let shared = self.version.min(other.version);
        let next = other.version.saturating_add(1);
        let renamed = "if it was renamed, add #[name = \"...\"] with its old name";
        for own in &self.commands {
            let name = &own.name;
            let Some(theirs) = other.find(name) else {
                if own.is_accepted_at(shared) {
                    return Some(format!(
                        "member {member} does not know the command `{name}`; if it is new, add #[since({next})]; {renamed}"
                    ));
                }
                continue;
            };
            if !own.is_accepted_at(shared) && !theirs.is_accepted_at(shared) {
                continue;
            }
            if let Some(argument) = own.find_argument(theirs, shared, |_, other| other.is_none()) {
                return Some(format!(
                    "member {member} does not know the argument `{argument}` of `{name}`; if it is new, make it an Option with #[since({next})]; {renamed}"
                ));
            }
            if let Some(argument) = own.find_argument(theirs, shared, is_retyped) {
                return Some(format!(
                    "member {member} has another type for the argument `{argument}` of `{name}`; keep that, or add another command and mark this one #[retired]"
                ));
            }
            if let Some(argument) = theirs.find_argument(own, shared, |_, other| other.is_none()) {
                return Some(format!(
                    "member {member} still sends the argument `{argument}` of `{name}`; keep it, or add another command and mark this one #[retired]"
                ));
            }
        }
        let removed = other.commands.iter().find(|it| it.is_accepted_at(shared) && self.find(&it.name).is_none());
        removed.map(|Signature { name, .. }| {
            format!(
                "member {member} still accepts the command `{name}`; keep it with #[retired] for one release, or add #[name = \"{name}\"] if it was renamed"
            )
        })
    }
}
