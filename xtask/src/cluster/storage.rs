//! Storage of the nodes.

use std::{path::Path, str::FromStr};

use super::redis::Servers;

/// Storage of all nodes, similar to `coracle serve --storage`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    /// Files in a directory, which survive a power loss. Without a directory, they are in `target/cluster`.
    Directory { engine: &'static str, place: Option<String> },
    /// Data in memory, which is lost when the process ends.
    Memory,
    /// A Redis server for each node, which is started with the cluster.
    Redis,
}

impl FromStr for Storage {
    type Err = String;

    fn from_str(text: &str) -> Result<Storage, String> {
        let (engine, place) = text.split_once(':').unwrap_or((text, ""));
        let place = Some(place).filter(|place| !place.is_empty());
        let directory = |engine| Ok(Storage::Directory { engine, place: place.map(str::to_owned) });
        match engine {
            "file" => directory("file"),
            "sled" => directory("sled"),
            "memory" if place.is_none() => Ok(Storage::Memory),
            "redis" if place.is_none() => Ok(Storage::Redis),
            _ => Err("expected file, file:DIRECTORY, sled, sled:DIRECTORY, memory or redis".to_owned()),
        }
    }
}

impl Storage {
    /// Returns whether the directory has data of an earlier run. Directories in `target/cluster` do not count, since
    /// they are deleted.
    pub(super) fn has_old_data(&self) -> bool {
        matches!(self, Storage::Directory { place: Some(place), .. } if Path::new(place).join("n1").exists())
    }

    /// Returns the storage URL of a node.
    pub(super) fn node_url(&self, number: usize, folder: &Path, servers: &Servers) -> String {
        let name = format!("n{number}");
        match self {
            Storage::Directory { engine, place } => {
                let folder = place.as_ref().map_or(folder, |place| Path::new(place));
                format!("{engine}:{}", folder.join(name).display())
            }
            Storage::Memory => "memory:".to_owned(),
            Storage::Redis => format!("redis+unix://{}?namespace={name}", servers.socket(number).display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_gets_a_storage_url_of_its_own() {
        let none = Servers::none();
        let second = |text: &str| text.parse::<Storage>().map(|storage| storage.node_url(2, Path::new("here"), &none));
        assert_eq!(second("file"), Ok("file:here/n2".to_owned()));
        assert_eq!(second("sled:"), Ok("sled:here/n2".to_owned()));
        assert_eq!(second("sled"), Ok("sled:here/n2".to_owned()));
        assert_eq!(second("file:./there"), Ok("file:./there/n2".to_owned()));
        assert_eq!(second("memory"), Ok("memory:".to_owned()));
        assert!(second("redis").is_ok_and(|url| url.starts_with("redis+unix:///") && url.ends_with("namespace=n2")));
        assert!(second("memory:x").is_err() && second("rocks:").is_err() && second("redis:x").is_err());
    }
}
