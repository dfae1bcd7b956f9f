//! Writes the log to standard error.

use std::{
    io::{self, IsTerminal, Write},
    sync::OnceLock,
};

use clap::ValueEnum;
use tracing::Metadata;
use tracing_subscriber::{
    Layer, Registry,
    field::RecordFields,
    filter::{LevelFilter, ParseError, Targets},
    fmt::{
        self, FormatFields, MakeWriter,
        format::{DefaultFields, Writer},
        time::{FormatTime, SystemTime},
    },
    layer::SubscriberExt,
    reload,
    util::SubscriberInitExt,
};

use crate::common::{
    program,
    stderr::{self, Priority},
    text,
};

const AUDIT_TARGET: &str = "coracle::audit";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

/// This process's log filter.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Starts the log, with the node's name in every line.
///
/// # Errors
/// Returns the reason why the filter is invalid.
pub(crate) fn start(text: &str, format: LogFormat, name: &str) -> Result<(), String> {
    let mut filter = parse(text)?;
    let mistyped = mistyped(text);
    if mistyped.is_some() {
        filter = filter.with_default(LevelFilter::INFO);
    }
    let (filter, handle) = reload::Layer::new(filter);
    // A process starts its log once.
    let _ = FILTER.set(handle);
    // The formatter would write its own errors directly to standard error, which can block or panic.
    let log = fmt::layer().log_internal_errors(false);
    let log = match format {
        LogFormat::Text => {
            let log = log.with_timer(TimeAndName(name.to_owned()));
            log.with_writer(Output { json_end: None })
                .with_ansi(io::stderr().is_terminal())
                .fmt_fields(EscapedFields)
                .boxed()
        }
        LogFormat::Json => {
            let end = format!(",\"node_name\":{}}}\n", serde_json::json!(name));
            log.with_writer(Output { json_end: Some(end) }).json().boxed()
        }
    };
    tracing_subscriber::registry().with(filter).with(log).init();
    if let Some(part) = mistyped {
        tracing::warn!("unknown log level \"{part}\"; using info");
    }
    Ok(())
}

/// Prefixes each text log line as syslog does.
struct TimeAndName(String);

impl FormatTime for TimeAndName {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        SystemTime.format_time(writer)?;
        write!(writer, " {}", self.0)
    }
}

/// Formats text log fields, which may contain text from clients and peers.
struct EscapedFields;

impl FormatFields<'_> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'_>, fields: R) -> std::fmt::Result {
        let mut formatted = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut formatted), fields)?;
        writer.write_str(&text::printable_field(formatted))
    }
}

/// Passes the formatted lines to the queue for standard error.
struct Output {
    /// The last field and the closing brace of a JSON line. The formatter has no option for a constant field.
    json_end: Option<String>,
}

/// The writer for one event. Each write is a whole line.
struct Line<'a> {
    output: &'a Output,
    priority: Priority,
    /// Whether the line may suggest a command. Audit lines and the application's lines must stay as they are.
    has_advice: bool,
}

impl<'a> MakeWriter<'a> for Output {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line { output: self, priority: Priority::Ordinary, has_advice: false }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Line<'a> {
        let is_audit = event.target() == AUDIT_TARGET;
        let priority = if is_audit { Priority::Audit } else { Priority::Ordinary };
        Line { output: self, priority, has_advice: !is_audit && event.target().starts_with("coracle") }
    }
}

impl Write for Line<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(bytes);
        let line = if self.has_advice { program::rename(&line) } else { line.clone() };
        let line = match &self.output.json_end {
            Some(end) => text::printable(line.replace("}\n", end)),
            None => line.into_owned(),
        };
        stderr::write(line, self.priority);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Replaces the log filter until the process restarts.
///
/// # Errors
/// Returns the reason why the filter is invalid.
pub(crate) fn set_level(text: &str) -> Result<(), String> {
    let filter = parse(text)?;
    if let Some(part) = mistyped(text) {
        return Err(format!("unknown log level \"{part}\""));
    }
    let handle = FILTER.get().ok_or("logging is not initialized")?;
    handle.reload(filter).map_err(|error| error.to_string())?;
    tracing::info!(filter = text, "changed the log level");
    Ok(())
}

/// Parses a filter: a level for everything, or levels for targets, separated by commas.
///
/// Span filters are rejected, because they would otherwise be parsed as target names. `EnvFilter` supports them, but
/// needs regular expressions.
fn parse(text: &str) -> Result<Targets, String> {
    let invalid = |reason: String| {
        format!(
            "invalid filter \"{text}\": {reason}; expected a level such as info, or a list such as info,coracle_node=debug"
        )
    };
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    if let Some(part) = parts.iter().find(|part| part.contains(['[', '{'])) {
        return Err(invalid(format!("span filters such as \"{part}\" are not supported")));
    }
    parts.join(",").parse().map_err(|error: ParseError| invalid(error.to_string()))
}

/// Returns the first filter directive that matches no Coracle target, or an empty string for an empty filter. The log
/// would stay empty.
fn mistyped(text: &str) -> Option<&str> {
    let is_unknown =
        |part: &&str| !part.contains('=') && !part.starts_with("coracle") && part.parse::<LevelFilter>().is_err();
    let mut parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts.clone().all(|part| is_unknown(&part)).then(|| parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn log_filter_allows_spaces_and_rejects_spans() {
        for text in ["info,coracle_node=debug", " info , coracle_node=debug,"] {
            let filter = parse(text).unwrap();
            assert!(filter.would_enable("coracle_node::start", &Level::DEBUG), "{text}");
            assert!(filter.would_enable("h2", &Level::INFO) && !filter.would_enable("h2", &Level::DEBUG), "{text}");
        }
        assert!(parse("info,coracle_node[node]=debug").unwrap_err().contains("span filters"));
        assert!(parse("a=b=c").is_err());
    }

    #[test]
    fn mistyped_level_is_noticed() {
        assert_eq!(mistyped(" wran,h2"), Some("wran"));
        assert_eq!([mistyped(""), mistyped(" , ")], [Some(""); 2]);
        for text in ["WARN", "off", "coracle_node", "h2,warn", "h2=warn"] {
            assert_eq!(mistyped(text), None, "{text}");
        }
    }
}
