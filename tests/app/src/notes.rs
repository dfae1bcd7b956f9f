//! A state in memory, with access rules and a task.

use std::{collections::BTreeMap, future::pending, process::ExitCode};

use coracle::prelude::*;
use coracle_app::{App, BoxError, TypedAccess};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Notebook {
    texts: BTreeMap<String, String>,
    writes: u64,
}

#[coracle::machine(name = "notebook")]
impl Notebook {
    /// Stores a note, and returns the number of writes.
    pub fn write(&mut self, id: String, text: String) -> u64 {
        assert!(text != "poison", "a bug in the application");
        self.texts.insert(id, text);
        self.writes += 1;
        self.writes
    }

    pub fn read(&self, id: String) -> Option<String> {
        self.texts.get(&id).cloned()
    }
}

#[derive(clap::Args)]
struct Options {
    /// Write this note once the node runs
    #[arg(long)]
    greeting: Option<String>,
}

/// Reports whether the node still runs when the task is dropped.
struct Witness(Node);

impl Drop for Witness {
    fn drop(&mut self) {
        eprintln!("task dropped, node running: {}", self.0.is_running());
    }
}

async fn greet(node: Node, options: Options) -> Result<(), BoxError> {
    let Some(greeting) = options.greeting else { return Ok(()) };
    let _witness = Witness(node.clone());
    match greeting.as_str() {
        "error" => return Err("no greeting today".into()),
        "panic" => panic!("a bug in the task"),
        _ => NotebookClient::new(node.typed()?).write("greeting".to_owned(), greeting).await?,
    };
    pending().await
}

pub(crate) fn run() -> ExitCode {
    let access = TypedAccess::default().commands(|user, _| user == "web");
    App::new(Notebook::default).access(access).task(greet).run()
}
