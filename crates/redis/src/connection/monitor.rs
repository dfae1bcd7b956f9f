//! `MONITOR`, which streams the commands that this node's clients send.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, WRITE_BYTES, catalog::Entry, clients::address_text};
use crate::{
    command::{self, Arguments, Spec},
    cpu,
    resp::{Reply, Request},
};

const REDACTED: &[u8] = b"(redacted)";

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) fn start_monitor(&mut self) -> Result<Reply, Reply> {
        self.check_admin("MONITOR")?;
        self.monitor.get_or_insert_with(|| self.node.monitors.receiver(self.client.usage.clone()));
        Ok(Reply::OK)
    }

    /// Sends a request to the monitors, if there are any. As in Redis, they do not see administrative commands, whose
    /// arguments may be secrets.
    pub(super) fn show(&self, spec: &'static Spec, request: &[Bytes]) {
        self.show_in(self.session.database, spec, request);
    }

    /// Sends the requests of a transaction that began in `database` to the monitors.
    pub(super) fn show_transaction(&self, mut database: u32, requests: &[Request]) {
        for (spec, request) in requests.iter().filter_map(|request| Some((command::find(request).ok()?, request))) {
            self.show_in(database, spec, request);
            if spec.name == "select" {
                database = Arguments::of(spec, request).database().unwrap_or(database);
            }
        }
    }

    fn show_in(&self, database: u32, spec: &'static Spec, request: &[Bytes]) {
        if !self.node.monitors.is_active() || Entry::of(spec, request).is_secret() {
            return;
        }
        let public = public_words(spec, request);
        let is_public = |at| public.as_ref().is_none_or(|public| public.contains(&at));
        let words = request.iter().enumerate().map(|(at, word)| if is_public(at) { word } else { REDACTED });
        self.node.monitors.show(database, &address_text(self.details().address), words);
    }

    /// Moves the lines for this monitor to the output. Returns whether there were any.
    ///
    /// # Errors
    /// If the user is no longer an admin.
    pub(super) fn take_monitor_lines(&mut self) -> io::Result<bool> {
        let Some(monitor) = &self.monitor else { return Ok(false) };
        let before = self.output.len();
        while self.output.len() < WRITE_BYTES
            && let Some((_, line)) = monitor.pop()
        {
            if self.is_admin() != Ok(true) {
                return Err(io::Error::other("the monitor's user is no longer an admin"));
            }
            cpu::charge(line.len());
            Reply::Status(line.to_string().into()).encode(self.session.protocol, &mut self.output);
        }
        Ok(self.output.len() > before)
    }
}

/// Returns the positions of the words that cannot be credentials, or `None` for a command that takes none. A malformed
/// request may have them anywhere.
fn public_words(spec: &Spec, request: &[Bytes]) -> Option<Vec<usize>> {
    let is = |at: usize, word: &str| request.get(at).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()));
    match spec.name {
        "hello" if is(1, "2") || is(1, "3") => {
            let mut public = vec![0, 1];
            let name = if is(2, "auth") { 5 } else { 2 };
            if is(name, "setname") {
                public.extend([name, name + 1]);
            }
            public.extend([2, 4].into_iter().find(|at| is(*at, "auth") && (*at == 2 || is(2, "setname"))));
            Some(public)
        }
        "auth" | "hello" => Some(vec![0]),
        _ => None,
    }
}
