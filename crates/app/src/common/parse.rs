//! Parsers for values on the command line.

use std::{
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    time::Duration,
};

use bytesize::ByteSize;
use chrono::DateTime;
use coracle::{
    core::Index,
    level::ReadAt,
    transport::{Address, AddressError, Route},
};
use coracle_archive::Until;
use encoding_rs::Encoding;

const DAY: Duration = Duration::from_secs(86_400);
/// Default port for Redis clients.
const REDIS_PORT: u16 = 9690;
/// Default port for Sentinel clients.
const SENTINEL_PORT: u16 = 9890;
/// Default port for metrics and the dashboard.
const HTTP_PORT: u16 = 9790;
/// Maximum duration. No timer needs a longer one, and sums of such durations stay within the clock's range.
const LONGEST: (Duration, &str) = (DAY, "one day");
/// Maximum TTL for a key.
const LONGEST_KEY_TTL: (Duration, &str) = (Duration::from_millis(i64::MAX.unsigned_abs()), "292 million years");
/// Maximum TTL for anything else, such as a lease.
const LONGEST_TTL: (Duration, &str) = (Duration::from_secs(10 * 365 * 86_400), "ten years");

/// Parses a duration such as `100ms`, `1.5s` or `2m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    duration_up_to(LONGEST, text)
}

/// Time between runs of a periodic task, or `None` if it is disabled.
#[derive(Clone, Copy, Debug)]
pub struct Interval(pub(crate) Option<Duration>);

/// Parses an interval such as `10m` or `7d`, or `off`.
pub(crate) fn interval(text: &str) -> Result<Interval, String> {
    if text == "off" {
        return Ok(Interval(None));
    }
    ttl(text).map(|interval| Interval(Some(interval))).map_err(|error| format!("{error}; \"off\" disables it"))
}

/// Parses a TTL such as `30s`, `12h` or `7d`.
pub fn ttl(text: &str) -> Result<Duration, String> {
    duration_up_to(LONGEST_TTL, text)
}

/// Like [`ttl`], for a key.
pub fn key_ttl(text: &str) -> Result<Duration, String> {
    duration_up_to(LONGEST_KEY_TTL, text)
}

fn duration_up_to((longest, longest_name): (Duration, &str), text: &str) -> Result<Duration, String> {
    match any_duration(text)? {
        Duration::ZERO => Err(format!("duration too short: {text}, must be greater than zero")),
        duration if duration > longest => Err(format!("duration too long: {text}, maximum {longest_name}")),
        duration => Ok(duration),
    }
}

/// Parses a duration in `humantime`'s syntax, or any decimal number with one unit. Saturates on overflow.
fn any_duration(text: &str) -> Result<Duration, String> {
    let invalid = |problem: &str| format!("{problem}; expected a number and a unit, such as 100ms, 1.5s or 2m");
    let unit_at = text.find(char::is_alphabetic).ok_or_else(|| invalid("missing unit"))?;
    // `humantime` reads `5M` as five months, but it is usually a typo for five minutes.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err("ambiguous unit \"M\"; use m for minutes, or write months".to_owned());
    }
    // `humantime` can panic if the parts add up to `u64::MAX` seconds, which takes more digits than this.
    if text.matches(char::is_numeric).count() <= 15
        && let Ok(duration) = humantime::parse_duration(text)
    {
        return Ok(duration);
    }
    // Spellings that `humantime` rejects, but that have always worked here: `.5s`, `5.s`, `+5s`, `0.001h`.
    let (number, unit) = text.split_at(unit_at);
    let unit = unit.chars().all(char::is_alphabetic).then(|| humantime::parse_duration(&format!("1{unit}")));
    match (number.parse::<f64>(), unit) {
        (Ok(number), Some(Ok(unit))) => {
            Ok(Duration::try_from_secs_f64(number.max(0.0) * unit.as_secs_f64()).unwrap_or(Duration::MAX))
        }
        _ => Err(invalid(&format!("invalid duration \"{text}\""))),
    }
}

/// Parses a size such as `512MiB`, `2GB` or a number of bytes.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    let size = text.parse::<ByteSize>();
    size.map(|size| size.0).map_err(|_| "expected a size such as 512MiB or 2GB".to_owned())
}

/// Returns a parser for sizes in `range`.
pub fn size_in(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match size(text)? {
        bytes if bytes < *range.start() => Err(format!("size too small: minimum {}", ByteSize(*range.start()))),
        bytes if bytes > *range.end() => Err(format!("size too large: maximum {}", ByteSize(*range.end()))),
        bytes => Ok(bytes),
    }
}

/// Parses a consistency: `linearizable`, `lease`, `bounded:500ms` or `stale`.
pub fn consistency(text: &str) -> Result<ReadAt, String> {
    match text.split_once(':') {
        None if text == "linearizable" => Ok(ReadAt::Linearizable),
        None if text == "lease" => Ok(ReadAt::Lease),
        None if text == "stale" => Ok(ReadAt::Stale),
        Some(("bounded", max_age)) => duration(max_age).map(ReadAt::Bounded),
        _ => Err("expected linearizable, lease, stale or bounded:AGE, such as bounded:500ms".to_owned()),
    }
}

/// Parses a duration that may be zero, such as `0s`.
pub(crate) fn duration_or_zero(text: &str) -> Result<Duration, String> {
    match any_duration(text)? {
        // A negative duration also comes out as zero.
        Duration::ZERO if text.starts_with('0') => Ok(Duration::ZERO),
        _ => duration(text),
    }
}

/// Parses the target of a restore: `latest`, a log index, or an RFC 3339 time.
pub(crate) fn until(text: &str) -> Result<Until, String> {
    match (text, text.parse::<u64>(), DateTime::parse_from_rfc3339(text)) {
        ("latest", ..) => Ok(Until::Latest),
        // `0930` is meant as a time of day, and `+5` as a relative one.
        (_, Ok(index), _) if index.to_string() == text => Ok(Until::Index(Index(index))),
        (.., Ok(time)) => Ok(Until::Time(time.into())),
        _ => Err(
            "expected a time such as 2027-01-02T09:30:00Z or 2027-01-02T10:30:00+01:00, a revision without leading zeros, or \"latest\""
                .to_owned(),
        ),
    }
}

/// Parses a cluster name, which appears in lines that other programs parse.
pub fn cluster_name(text: &str) -> Result<String, String> {
    if text.contains(['\n', '\r']) {
        return Err("a cluster name cannot contain line breaks".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses a node name.
pub(crate) fn node_name(text: &str) -> Result<String, String> {
    if coracle_service::internal::name::is_valid(text) {
        return Ok(text.to_owned());
    }
    Err("expected 1 to 253 letters, digits, '.', '_' or '-', not starting with '-'".to_owned())
}

/// Parses a member's name, or a prefix of its ID.
pub(crate) fn member(text: &str) -> Result<String, String> {
    node_name(text).map_err(|_| "expected a node name, ID or ID prefix, as shown by `coracle members`".to_owned())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DurationRange {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

/// Parses a range of durations such as `500ms..1s`.
pub(crate) fn duration_range(text: &str) -> Result<DurationRange, String> {
    let (min, max) = text.split_once("..").ok_or("expected a range such as 500ms..1s")?;
    let min = duration(min)?;
    let max = duration(max)?;
    if min < max {
        Ok(DurationRange { min, max })
    } else {
        Err(format!("the minimum {min:?} is not less than the maximum {max:?}"))
    }
}

/// Parses an address at which peers reach a node, such as `/ip4/10.0.0.1/tcp/9490` or `HOST:PORT`. Rejects `0.0.0.0`
/// and `::`: a node can listen on these, but nobody can connect to them.
pub(crate) fn address(text: &str) -> Result<Address, String> {
    let address = match host_and_port(text) {
        Ok((host, port)) if !text.contains('/') && !text.starts_with("custom:") => Address::tcp(&host, port),
        _ => text.parse(),
    };
    let address = address.map_err(|error: AddressError| error.to_string())?;
    if let Route::Custom { .. } = address.route() {
        return Err(
            "custom addresses need an application-defined transport; expected an address such as /ip4/10.0.0.1/tcp/9490"
                .to_owned(),
        );
    }
    if let Route::Tcp { host, port } | Route::Grpc { host, port } = address.route()
        && let Ok(ip) = host.parse::<IpAddr>()
        && ip.to_canonical().is_unspecified()
    {
        let all_interfaces = SocketAddr::new(ip, *port);
        return Err(format!(
            "other nodes cannot connect to {ip}; use the node's own address, such as /ip4/10.0.0.1/tcp/9490, and pass --bind {all_interfaces} to `coracle serve` to listen on all interfaces"
        ));
    }
    Ok(address)
}

/// Parses an IP address and a port to listen on, such as `127.0.0.1:9590`. Names are not allowed.
pub(crate) fn socket(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| {
        "expected an IP address and port, such as 127.0.0.1:9590 or [::1]:9590 (port 0 picks a free port)".to_owned()
    })
}

/// Parses an encoding name, such as `windows-1252`.
pub fn encoding(text: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(text.as_bytes())
        .ok_or_else(|| format!("unknown encoding \"{text}\"; expected a name such as utf-8, utf-16le or windows-1252"))
}

/// Parses the Redis listen address, such as `127.0.0.1` or `127.0.0.1:9690`.
pub fn redis_socket(text: &str) -> Result<SocketAddr, String> {
    socket_or_ip(text, REDIS_PORT)
}

/// Parses the Sentinel listen address, such as `127.0.0.1` or `127.0.0.1:9890`.
pub fn sentinel_socket(text: &str) -> Result<SocketAddr, String> {
    socket_or_ip(text, SENTINEL_PORT)
}

/// Parses the HTTP listen address, such as `127.0.0.1` or `127.0.0.1:9790`.
pub(crate) fn http_socket(text: &str) -> Result<SocketAddr, String> {
    socket_or_ip(text, HTTP_PORT)
}

fn socket_or_ip(text: &str, port: u16) -> Result<SocketAddr, String> {
    let ip = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text).parse();
    match ip {
        Ok(ip) => Ok(SocketAddr::new(ip, port)),
        Err(_) => text.parse().map_err(|_| {
            format!("expected an IP address with an optional port, such as 127.0.0.1 or 127.0.0.1:{port}")
        }),
    }
}

/// Parses a `HOST:PORT` to connect to.
pub fn endpoint(text: &str) -> Result<String, String> {
    let wrong = |reason: &str| format!("{reason}; expected HOST:PORT, such as 127.0.0.1:9590");
    if text.contains('@') {
        return Err(wrong("an address cannot contain credentials"));
    }
    let (host, port) = text.rsplit_once(':').ok_or_else(|| wrong("missing port"))?;
    if host.is_empty() {
        return Err(wrong("missing host"));
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 => Ok(text.to_owned()),
        _ => Err(wrong(&format!("invalid port \"{port}\" (must be 1 to 65535)"))),
    }
}

/// Like [`endpoint`], but also accepts a URL. The result keeps the scheme only if that is [`HTTPS`].
pub fn endpoint_or_url(text: &str) -> Result<String, String> {
    let text = ["http://", "grpc://"].iter().find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text);
    endpoint(text.trim_end_matches('/'))
}

/// Prefix for endpoints that require TLS.
pub const HTTPS: &str = "https://";

/// Parses a host name or IP address, and a port.
pub fn host_and_port(text: &str) -> Result<(String, u16), String> {
    let parts =
        text.rsplit_once(':').and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
    let parts = parts.filter(|(host, port)| is_word(host) && *port != 0).map(|(host, port)| (host.to_owned(), port));
    parts.ok_or_else(|| "expected a host and a port, such as node1.internal:9690".to_owned())
}

/// Parses a Sentinel master name.
pub fn master_name(text: &str) -> Result<String, String> {
    if is_word(text) {
        Ok(text.to_owned())
    } else {
        Err("expected printable ASCII characters without spaces".to_owned())
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_target_is_a_time_with_any_offset_or_a_plain_revision() {
        let time = Until::Time(humantime::parse_rfc3339("2027-01-02T09:30:00Z").unwrap());
        for text in ["2027-01-02T09:30:00Z", "2027-01-02T01:30:00.000-08:00", "2027-01-02 15:00:00+05:30"] {
            assert_eq!(until(text), Ok(time), "{text}");
        }
        assert_eq!(until("930"), Ok(Until::Index(Index(930))));
        for text in ["0930", "+930", "09:30", "2027-01-02T09:30:00"] {
            assert!(until(text).is_err(), "{text}");
        }
    }

    #[test]
    fn duration_requires_a_number_and_a_unit() {
        assert_eq!(duration("100ms"), Ok(Duration::from_millis(100)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        for (text, part) in [
            ("10", "missing unit"),
            ("x1s", "\"x1s\""),
            ("5x", "\"5x\""),
            ("5d", "one day"),
            ("18446744073709551615s1000ms", "invalid duration"),
            ("0s", "zero"),
            ("-1s", "zero"),
            ("25h", "one day"),
            ("9999999999999999999s", "one day"),
            ("99999999999999999999h", "one day"),
        ] {
            let error = duration(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn duration_spellings_of_earlier_versions_keep_their_meaning() {
        let units =
            [("us", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("min", 60.0), ("h", 3600.0), ("d", 86_400.0)];
        for number in ["1", "007", "1.5", "1.05", ".5", "5.", "+5", "0.001", "2.50", "0.3333333333333333333333"] {
            for (unit, seconds) in units {
                let expected = Duration::from_secs_f64(number.parse::<f64>().unwrap() * seconds);
                assert_eq!(ttl(&format!("{number}{unit}")), Ok(expected), "{number}{unit}");
            }
        }
    }

    #[test]
    fn duration_may_have_several_parts_and_long_units() {
        for text in ["1h30m", "1h 30min", "90 minutes", "1hour 1800secs"] {
            assert_eq!(duration(text), Ok(Duration::from_secs(5400)), "{text}");
        }
        assert!(duration("5M").unwrap_err().contains("ambiguous"));
    }

    #[test]
    fn size_is_a_number_of_bytes_or_has_a_unit() {
        let size = size_in(1..=1 << 60);
        for (text, bytes) in
            [("5", 5), ("+5", 5), ("9007199254740993", (1 << 53) + 1), ("4KiB", 4096), ("2 GB", 2e9 as u64)]
        {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for (text, part) in [("0", "minimum 1 B"), ("2EiB", "maximum 1.0 EiB"), ("-1", "512MiB"), ("5x", "512MiB")] {
            assert!(size(text).unwrap_err().contains(part), "{text}");
        }
    }

    #[test]
    fn consistency_is_parsed_by_name() {
        assert_eq!(consistency("linearizable"), Ok(ReadAt::Linearizable));
        assert_eq!(consistency("lease"), Ok(ReadAt::Lease));
        assert_eq!(consistency("stale"), Ok(ReadAt::Stale));
        assert_eq!(consistency("bounded:1.5s"), Ok(ReadAt::Bounded(Duration::from_millis(1500))));
        assert!(consistency("bounded:5").unwrap_err().contains("missing unit"));
        for text in ["bounded", "strong", "stale:5s"] {
            assert!(consistency(text).unwrap_err().contains("bounded:500ms"));
        }
    }

    #[test]
    fn duration_range_must_ascend() {
        let range = duration_range("500ms..1s").unwrap();
        assert_eq!((range.min, range.max), (Duration::from_millis(500), Duration::from_secs(1)));
        assert!(duration_range("1s..1s").is_err() && duration_range("1s").is_err());
    }

    #[test]
    fn member_must_be_a_name_or_an_id() {
        assert_eq!(member("db-1.example"), Ok("db-1.example".to_owned()));
        for text in ["", "-x", "a b", "10.0.0.1:9590", &"x".repeat(254)] {
            assert!(member(text).unwrap_err().contains("coracle members"), "{text}");
        }
    }

    #[test]
    fn cluster_name_has_one_line() {
        assert_eq!(cluster_name("boats at sea"), Ok("boats at sea".to_owned()));
        assert!(cluster_name("boats\n").unwrap_err().contains("line breaks"));
    }

    #[test]
    fn zero_duration_requires_a_unit() {
        assert_eq!(duration_or_zero("0s"), Ok(Duration::ZERO));
        assert_eq!(duration_or_zero("5s"), Ok(Duration::from_secs(5)));
        assert!(duration_or_zero("0").is_err() && duration_or_zero("-1s").is_err());
    }

    #[test]
    fn encoding_has_a_common_name() {
        assert_eq!(encoding("latin1").map(Encoding::name), Ok("windows-1252"));
        assert!(encoding("klingon").unwrap_err().contains("windows-1252"));
    }

    #[test]
    fn address_that_no_peer_can_reach_is_rejected() {
        assert_eq!(address("tcp+msgpack://10.0.0.1:1").unwrap().to_string(), "/ip4/10.0.0.1/tcp/1");
        assert!(address("/memory/1").is_ok() && address("/ip4/127.0.0.1/tcp/0").is_ok());
        assert!(address("custom:room 7").unwrap_err().contains("application-defined transport"));
        for (text, host, bind) in [
            ("/ip4/0.0.0.0/tcp/9490", "0.0.0.0", "--bind 0.0.0.0:9490"),
            ("/ip6/::/tcp/9490/tls", "::", "--bind [::]:9490"),
            ("grpc://0.0.0.0:1", "0.0.0.0", "--bind 0.0.0.0:1"),
        ] {
            let error = address(text).unwrap_err();
            assert!(error.contains(&format!("cannot connect to {host};")) && error.contains(bind), "{error}");
        }
    }

    #[test]
    fn port_for_redis_clients_has_a_default() {
        for (text, expected) in [
            ("127.0.0.1", "127.0.0.1:9690"),
            ("[::1]", "[::1]:9690"),
            ("::1", "[::1]:9690"),
            ("127.0.0.1:0", "127.0.0.1:0"),
        ] {
            assert_eq!(redis_socket(text).map(|address| address.to_string()), Ok(expected.to_owned()));
        }
        assert!(redis_socket("localhost:9690").unwrap_err().contains("IP address"));
        assert_eq!(http_socket("10.0.0.1").map(|address| address.port()), Ok(9790));
    }

    #[test]
    fn times_to_live_may_be_longer_than_a_day() {
        assert_eq!(ttl("7d"), Ok(7 * DAY));
        assert_eq!(ttl("100h"), Ok(Duration::from_secs(360_000)));
        assert!(ttl("3651d").unwrap_err().contains("ten years"));
        assert_eq!(key_ttl("36500d"), Ok(36_500 * DAY));
    }

    #[test]
    fn invalid_endpoint_or_socket_error_names_the_reason() {
        assert_eq!(endpoint("a.example:9590"), Ok("a.example:9590".to_owned()));
        assert!(endpoint("a.example").unwrap_err().contains("missing port"));
        assert!(endpoint("a.example:0").unwrap_err().contains("\"0\""));
        assert!(socket("localhost:9590").unwrap_err().contains("IP address"));
    }
}
