//! `coracle top`: a live view of roles, log positions, throughput and the heaviest clients.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, IsTerminal, Read, Stdout},
    mem, thread,
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use coracle::{
    client::{Client, pb},
    level::Error,
};
use crossterm::{
    cursor::{Hide, MoveTo, Show},
    execute, queue,
    style::Print,
    terminal::{self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen},
};
use futures_util::future::join_all;
use serde_json::{Value as Json, json};
use tokio::{sync::Notify, time::sleep};
use unicode_width::UnicodeWidthStr;

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    node_state::{self, id, problem, role},
    out, program,
    rates::{RateMeter, Rates},
    shutdown::ShutdownRequest,
    text,
};

/// Polling interval. Computing rates needs at least a second.
const INTERVAL: Duration = Duration::from_millis(1010);
/// Width of each log's tail display, in characters.
const LOG_WIDTH: u64 = 16;
const EVENTS_MAX: usize = 8;
/// Maximum number of users, and of connections, in the client table.
const CLIENTS_MAX: usize = 5;
/// Number of ID digits in the table.
const ID_DIGITS: usize = 4;
/// Maximum name width in the table.
const NAME_WIDTH: usize = 20;
/// The columns that a narrow terminal omits, in that order.
const OPTIONAL: [&str; 11] =
    ["VOTE", "SYNC P99", "ENTRIES/S", "DISK FREE", "MEMORY", "P50", "LOG", "TERM", "P99", "WRITES/S", "NAME"];

/// Notified when the user presses q or Ctrl-C.
static QUIT: Notify = Notify::const_new();

pub(crate) async fn run(cluster: &ClusterArgs) -> Outcome {
    // The regular client's messages would garble the screen.
    let client = connect::connect(&cluster.endpoints, connect::options(cluster, cluster.timeout())?)?;
    let mut view = View::default();
    view.update(&client).await?;
    let is_live = !cluster.json && io::stdout().is_terminal();
    let mut screen = is_live.then(Screen::open).transpose().map_err(out::failure)?;
    let mut shutdown = ShutdownRequest::watch(false)?;
    loop {
        tokio::select! {
            _ = shutdown.wait() => return Ok(()),
            () = QUIT.notified() => return Ok(()),
            updated = async { sleep(INTERVAL).await; view.update(&client).await } => updated?,
        }
        if let Some(screen) = &mut screen {
            let width = terminal::window_size().ok().map(|size| usize::from(size.columns)).filter(|width| *width > 0);
            // Clearing to the end of a full line would erase its last character.
            screen.draw(&view.text(width.map_or(usize::MAX, |width| width - 1))).map_err(out::failure)?;
            continue;
        }
        if view.nodes.is_empty() {
            let text = format!("no node responded at {}", cluster.endpoints.join(", "));
            return Err(Failure::new(Code::Unavailable, text));
        }
        let nodes = view.nodes.iter().map(|(id, (measured, details, rates))| {
            let mut node = node_state::node(measured, details, rates);
            // With names, because a script has no legend.
            node["rates"] = json!(rates);
            node["clients"] = view.clients.get(id).map(node_state::clients).unwrap_or_default();
            node
        });
        return out::result(cluster, Json::Array(nodes.collect()), view.text(usize::MAX));
    }
}

/// The terminal's alternate screen. Dropping it restores the main screen.
struct Screen(Stdout);

impl Screen {
    fn open() -> io::Result<Screen> {
        let mut screen = Screen(io::stdout());
        execute!(screen.0, EnterAlternateScreen, Hide, DisableLineWrap)?;
        if io::stdin().is_terminal() {
            terminal::enable_raw_mode()?;
            // Nothing waits for this thread, since its read cannot be canceled.
            thread::Builder::new().name("keys".to_owned()).spawn(|| {
                const CTRL_C: u8 = 3;
                if io::stdin().lock().bytes().map_while(Result::ok).any(|key| matches!(key, b'q' | b'Q' | CTRL_C)) {
                    QUIT.notify_one();
                }
            })?;
        }
        Ok(screen)
    }

    fn draw(&mut self, text: &str) -> io::Result<()> {
        queue!(self.0, MoveTo(0, 0))?;
        // Overwriting line by line, instead of clearing first, avoids flicker.
        for (row, line) in text::printable(program::rename(text)).split('\n').enumerate() {
            let separator = if row == 0 { "" } else { "\r\n" };
            queue!(self.0, Print(separator), Print(line), Clear(ClearType::UntilNewLine))?;
        }
        execute!(self.0, Clear(ClearType::FromCursorDown))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may be closed.
        let _ = execute!(self.0, EnableLineWrap, Show, LeaveAlternateScreen).and(terminal::disable_raw_mode());
    }
}

#[derive(Default)]
struct View {
    meter: RateMeter,
    /// Nodes that respond, by their IDs.
    nodes: BTreeMap<u64, (pb::Measurements, pb::NodeDetails, Rates)>,
    /// Each node's heaviest clients, by its ID.
    clients: BTreeMap<u64, pb::ListClientsResponse>,
    /// Whether the user may not see them. Asking again would fill the audit log.
    lacks_admin: bool,
    /// Latest membership.
    members: Vec<pb::Member>,
    events: VecDeque<(Instant, String)>,
}

impl View {
    /// Asks all nodes for their state. Fails if they reject the user.
    async fn update(&mut self, client: &Client) -> Outcome {
        // Members that are not among the given endpoints are shown, too.
        let known = self.members.iter().map(|member| member.client_address.clone()).filter(|known| !known.is_empty());
        let addresses: BTreeSet<String> = client.endpoints().into_iter().chain(known).collect();
        let clients = addresses.iter().filter(|_| !self.lacks_admin).map(|address| client.heaviest_clients(address));
        let measured = addresses.iter().map(|address| measure(client, address));
        let (measured, clients) = tokio::join!(join_all(measured), join_all(clients));
        self.lacks_admin |= clients.iter().any(|clients| matches!(clients, Err(Error::PermissionDenied(_))));
        let both = measured.iter().zip(clients);
        self.clients = both.filter_map(|(it, clients)| Some((node_id(&it.as_ref().ok()?.0), clients.ok()?))).collect();
        let before = self.summary();
        let now = Instant::now();
        self.nodes.clear();
        let mut rejection = None;
        for measured in measured {
            match measured {
                Ok((measured, details)) => {
                    let node = node_id(&measured);
                    let rates = self.meter.add(&measured, now);
                    self.nodes.insert(node, (measured, details, rates));
                }
                Err(error @ (Error::Unauthenticated(_) | Error::PermissionDenied(_))) => rejection = Some(error),
                Err(_) => {}
            }
        }
        if let Some(error) = rejection.filter(|_| self.nodes.is_empty()) {
            return Err(error.into());
        }
        let latest = self.leader().or_else(|| self.statuses().next()).map(|status| status.members.clone());
        self.members = latest.unwrap_or_else(|| mem::take(&mut self.members));
        let summary = self.summary();
        if summary != before {
            self.events.push_front((now, summary));
            self.events.truncate(EVENTS_MAX);
        }
        Ok(())
    }

    fn statuses(&self) -> impl Iterator<Item = &pb::StatusResponse> {
        self.nodes.values().filter_map(|(measured, ..)| measured.status.as_ref())
    }

    /// Returns the status from the leader with the highest term. An isolated leader may not have noticed its successor.
    fn leader(&self) -> Option<&pb::StatusResponse> {
        self.statuses().filter(|status| role(status) == "leader").max_by_key(|status| status.term)
    }

    /// Returns a member's name for the table.
    fn name(&self, member: u64) -> String {
        let mut nodes = self.nodes.get(&member).into_iter().chain(self.nodes.values());
        let name = nodes.find_map(|(_, details, _)| node_state::name(details, member)).unwrap_or("-");
        if name.len() <= NAME_WIDTH {
            name.to_owned()
        } else {
            name.chars().take(NAME_WIDTH - 1).chain(['…']).collect()
        }
    }

    fn summary(&self) -> String {
        let up = self.members.iter().filter(|member| self.nodes.contains_key(&member.node_id)).count();
        let leader = match self.leader() {
            Some(leader) => format!("leader {} in term {}", short_id(leader.node_id), leader.term),
            None => "no leader".to_owned(),
        };
        format!("{leader}, {up} of {} members up", self.members.len())
    }

    /// Returns the screen, with as many columns as fit in `width`.
    fn text(&self, width: usize) -> String {
        const HEAD: [&str; 14] = [
            "NODE",
            "NAME",
            "ROLE",
            "TERM",
            "VOTE",
            "LOG",
            "APPLIED",
            "ENTRIES/S",
            "WRITES/S",
            "P50",
            "P99",
            "SYNC P99",
            "MEMORY",
            "DISK FREE",
        ];
        let end = self.statuses().map(|status| status.last_index).max().unwrap_or(0);
        let mut rows = vec![HEAD.map(str::to_owned)];
        rows.extend(self.nodes.iter().map(|(id, (measured, _, rates))| row(self.name(*id), measured, rates, end)));
        let silent = self.members.iter().filter(|member| !self.nodes.contains_key(&member.node_id));
        rows.extend(silent.map(|member| {
            let mut row = [(); HEAD.len()].map(|()| "-".to_owned());
            (row[0], row[1], row[2]) = (short_id(member.node_id), self.name(member.node_id), "unreachable".to_owned());
            row
        }));
        let problems = self.nodes.iter().filter_map(|(id, (measured, details, _))| {
            let problem = problem(measured.status.as_ref()?).or_else(|| details.not_ready.clone())?;
            Some(format!("{}: {problem}", short_id(*id)))
        });
        let events = self.events.iter().map(|(at, text)| format!("{:>4} s ago  {text}", at.elapsed().as_secs()));
        let legend = "LOG: █ applied  ▓ committed  ▒ stored  ░ appended  · missing  - compacted";
        let head = [
            self.summary(),
            String::new(),
            fit(rows.into_iter().map(Vec::from).collect(), width),
            String::new(),
            legend.to_owned(),
        ];
        let lines = head.into_iter().chain(problems).chain([String::new()]).chain(self.client_table()).chain(events);
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns the heaviest users, then the heaviest connections, across all nodes.
    fn client_table(&self) -> Option<String> {
        let mut all = Vec::new();
        for (node, heaviest) in &self.clients {
            let weight =
                |it: &pb::ClientUsage| it.cpu_share + it.memory_bytes as f64 / heaviest.memory_bytes_max as f64;
            all.extend(heaviest.clients.iter().map(|client| (weight(client), *node, client)));
        }
        all.sort_by(|one, other| other.0.total_cmp(&one.0));
        let first =
            |is_user: bool| all.iter().filter(move |(.., it)| it.address.is_empty() == is_user).take(CLIENTS_MAX);
        let row = |(_, node, client): &(f64, u64, &pb::ClientUsage)| {
            let connection = match client.address.is_empty() {
                true => text::count(client.connections, "connection", "connections"),
                false => format!("{} {}", client.port, client.address),
            };
            [
                short_id(*node),
                client.user.as_ref().map_or_else(|| "-".to_owned(), |name| text::line(name.as_bytes())),
                connection,
                ByteSize(client.memory_bytes).to_string(),
                format!("{:.0}%", 100.0 * client.cpu_share),
                format!("{:.0}", client.requests_per_second),
                ByteSize(client.bytes_per_second as u64).to_string(),
            ]
        };
        let head = ["ON", "USER", "CLIENT", "MEMORY", "CPU", "REQUESTS/S", "TRAFFIC/S"].map(str::to_owned);
        let rows = Vec::from_iter([head].into_iter().chain(first(true).chain(first(false)).map(row)));
        (rows.len() > 1).then(|| text::columns(&rows) + "\n")
    }
}

/// Formats a table, without the optional columns that exceed `width`.
fn fit(mut rows: Vec<Vec<String>>, width: usize) -> String {
    for name in OPTIONAL {
        if text::columns(&rows).lines().any(|line| line.width() > width)
            && let Some(column) = rows[0].iter().position(|head| head == name)
        {
            rows.iter_mut().for_each(|row| _ = row.remove(column));
        }
    }
    text::columns(&rows)
}

/// Returns a node's metrics, or only its status if its version has no metrics.
async fn measure(client: &Client, address: &str) -> Result<(pb::Measurements, pb::NodeDetails), Error> {
    if let (Ok(measured), details) = tokio::join!(client.measure(address), client.inspect(address)) {
        return Ok((measured, details.unwrap_or_default()));
    }
    let status = client.status(address).await?;
    Ok((pb::Measurements { status: Some(status), ..Default::default() }, pb::NodeDetails::default()))
}

fn node_id(measured: &pb::Measurements) -> u64 {
    measured.status.as_ref().map_or(0, |status| status.node_id)
}

fn short_id(node: u64) -> String {
    let mut id = id(node);
    id.truncate(ID_DIGITS);
    id
}

/// Returns a node's table row. `end` is the highest last index among all logs.
fn row(name: String, measured: &pb::Measurements, rates: &Rates, end: u64) -> [String; 14] {
    let status = measured.status.clone().unwrap_or_default();
    let millis = |millis: Option<f64>| millis.map_or_else(|| "-".to_owned(), |millis| format!("{millis:.1} ms"));
    let size = |bytes: u64| if bytes == 0 { "-".to_owned() } else { ByteSize(bytes).to_string() };
    [
        short_id(status.node_id),
        name,
        role(&status).to_owned(),
        status.term.to_string(),
        measured.vote.map_or_else(|| "-".to_owned(), short_id),
        log(&status, end),
        status.applied_index.to_string(),
        format!("{:.0}", rates.entries),
        format!("{:.0}", rates.writes.per_second),
        millis(rates.writes.p50),
        millis(rates.writes.p99),
        millis(rates.syncs.p99),
        size(measured.memory_bytes),
        size(measured.disk_free_bytes),
    ]
}

/// Renders a log's last entries, one character each.
fn log(status: &pb::StatusResponse, end: u64) -> String {
    let entries = end.saturating_sub(LOG_WIDTH) + 1..=end;
    let symbol = |entry: u64| match entry {
        entry if entry > status.last_index => '·',
        entry if entry <= status.base_index => '-',
        entry if entry <= status.applied_index => '█',
        entry if entry <= status.commit_index => '▓',
        entry if entry <= status.durable_index => '▒',
        _ => '░',
    };
    entries.map(symbol).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(node_id: u64, role: pb::Role, last_index: u64) -> pb::StatusResponse {
        let members = [1, 2, 3].map(|id| pb::Member { node_id: id << 48, ..Default::default() });
        pb::StatusResponse {
            node_id: node_id << 48,
            role: role.into(),
            term: 7,
            base_index: 10,
            last_index,
            durable_index: 14,
            commit_index: 13,
            applied_index: 12,
            members: members.to_vec(),
            ..Default::default()
        }
    }

    #[test]
    fn log_shows_the_state_of_each_entry() {
        assert_eq!(log(&status(1, pb::Role::Leader, 15), 16), "----------██▓▒░·");
        assert_eq!(log(&status(1, pb::Role::Leader, 15), 0), "");
        assert_eq!(log(&status(1, pb::Role::Leader, 15), 100).chars().count() as u64, LOG_WIDTH);
    }

    #[test]
    fn table_has_a_row_for_each_member() {
        let mut view = View::default();
        for status in [status(1, pb::Role::Leader, 15), status(2, pb::Role::Follower, 13)] {
            view.members.clone_from(&status.members);
            let measured = pb::Measurements { vote: Some(1 << 48), status: Some(status), ..Default::default() };
            view.nodes.insert(node_id(&measured), (measured, pb::NodeDetails::default(), Rates::default()));
        }
        let text = view.text(usize::MAX);
        assert!(text.starts_with("leader 0001 in term 7, 2 of 3 members up\n"), "{text}");
        let row = |id: &str| text.lines().skip(1).find(|line| line.starts_with(id)).unwrap().to_owned();
        assert!(row("0001").contains("leader") && row("0002").contains("follower"), "{text}");
        assert!(row("0003").contains("unreachable"), "{text}");
    }

    #[test]
    fn client_table_starts_with_the_heaviest_user() {
        let client = |user: &str, address: &str, memory_bytes| pb::ClientUsage {
            user: Some(user.to_owned()),
            port: "Redis".to_owned(),
            address: address.to_owned(),
            connections: 2,
            memory_bytes,
            ..Default::default()
        };
        let clients = vec![client("web", "", 1), client("batch", "10.0.0.1:5", 50), client("batch", "", 60)];
        let mut view = View::default();
        assert_eq!(view.client_table(), None);
        view.clients.insert(1 << 48, pb::ListClientsResponse { clients, memory_bytes: 61, memory_bytes_max: 100 });
        let table = view.client_table().unwrap();
        let starts = table.lines().skip(1).map(|line| line.split_whitespace().take(4).collect::<Vec<_>>().join(" "));
        assert!(
            starts.eq(["0001 batch 2 connections", "0001 web 2 connections", "0001 batch Redis 10.0.0.1:5"]),
            "{table}"
        );
    }

    #[test]
    fn narrow_terminal_omits_whole_columns() {
        let rows = [["NODE", "VOTE", "MEMORY", "P99"], ["a1", "a1", "123.4 MiB", "12.5 ms"]];
        let fitted = |width| fit(rows.map(|row| row.map(str::to_owned).into()).into(), width);
        assert_eq!(fitted(24), "NODE  MEMORY     P99\na1    123.4 MiB  12.5 ms");
        assert_eq!(fitted(23), "NODE  P99\na1    12.5 ms");
    }
}
