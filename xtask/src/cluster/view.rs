//! Shows the progress and the nodes during a run.

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::{
    demo::Progress,
    node::Node,
    state::{State, belongs_to},
};

/// Progress bar and a line for each node on a terminal. Elsewhere, only messages are printed.
pub(super) struct View {
    all: MultiProgress,
    bar: ProgressBar,
    /// Lines of all nodes.
    nodes: ProgressBar,
    is_live: bool,
}

impl View {
    pub(super) fn new(is_live: bool) -> View {
        let target = if is_live { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let all = MultiProgress::with_draw_target(target);
        let nodes = all.add(ProgressBar::new_spinner().with_style(style("{msg}")));
        let bar = all.add(ProgressBar::new(0).with_style(style("{bar:40} {pos}/{len} words  {elapsed}")));
        View { all, bar, nodes, is_live }
    }

    /// Returns whether this shows the nodes.
    pub(super) fn is_live(&self) -> bool {
        self.is_live
    }

    /// Prints a message above the progress bar.
    pub(super) fn print(&self, text: &str) {
        if !self.is_live || self.all.println(text).is_err() {
            println!("{text}");
        }
    }

    /// Shows the progress of the count.
    pub(super) fn count(&self, progress: &Progress) {
        self.bar.set_length(progress.total);
        self.bar.set_position(progress.done);
    }

    /// Shows the state of the nodes.
    pub(super) fn show(&self, nodes: &[Node], states: &[State]) {
        let line = |node: &Node| described(node, states.iter().find(|state| belongs_to(state, node)));
        self.nodes.set_message(nodes.iter().map(line).collect::<Vec<_>>().join("\n"));
    }

    /// Removes the progress bar after the count. The lines of the nodes remain.
    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

fn style(template: &str) -> ProgressStyle {
    // The templates are constants in this file, and a test checks them.
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

fn described(node: &Node, state: Option<&State>) -> String {
    let head = format!("node {}  {}", node.number, node.ports.endpoint());
    match state.filter(|state| state.is_up) {
        Some(state) => format!(
            "{head}  {:<13}  term {:<4} commit {:<8} applied {:<8}{}",
            state.role,
            state.term,
            state.commit,
            state.applied,
            if state.is_leader { " *" } else { "" }
        ),
        None if node.is_paused() => format!("{head}  paused"),
        None if node.is_running() => format!("{head}  not responding yet"),
        None => format!("{head}  down"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_templates_are_valid() {
        for template in ["{msg}", "{bar:40} {pos}/{len} words  {elapsed}"] {
            assert!(ProgressStyle::with_template(template).is_ok());
        }
    }
}
