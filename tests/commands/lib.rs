//! Random Redis commands from templates, whose syntax `commands.txt` describes.

#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

use std::{
    fmt,
    iter::Peekable,
    str::SplitWhitespace,
    time::{SystemTime, UNIX_EPOCH},
};

use fastrand::Rng;

/// Templates for the commands on data that Redis 7.0 has.
pub const REDIS_7_0: &str = include_str!("commands.txt");

/// Runs several commands, each of which is preceded by its number of words, and returns all replies.
const SCRIPT: &str = "local replies, at = {}, 2 redis.setresp(tonumber(ARGV[1])) \
    while ARGV[at] do \
      local last = at + ARGV[at] replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, last)) or false at = last + 1 \
    end return replies";
/// The types that have two keys each, such as `list-1` and `list-2`.
const TYPES: [&str; 6] = ["string", "hash", "list", "set", "zset", "stream"];
/// Wrong arguments. None is a valid time to live, because the key would expire during the test.
const JUNK: [&str; 11] = ["", "x", "-1", "0", "1.5", "nan", " 1", "+1", "(", "NX", "9223372036854775808"];
const MEMBERS: [&str; 10] = ["a", "b", "c", "d", "ab", "", "1", "2", "-7", "q\0\r\n\u{e9}"];

/// The part of a reply that Redis leaves unspecified.
#[derive(Clone)]
pub enum Rule {
    /// Nothing.
    Equal,
    /// The order of the items in the innermost array.
    Unordered,
    /// The order of the pairs in the innermost array.
    Pairs,
    /// The contents of strings and doubles.
    Random,
    /// The exact times, and the fields that describe a server's memory layout.
    Time,
    /// The reply is an array with a rule for each item.
    Each(Vec<Rule>),
}

/// A command with the rule for comparing its replies.
#[derive(Clone)]
pub struct Command {
    /// The name and the arguments.
    pub words: Vec<String>,
    /// The rule for its reply.
    pub rule: Rule,
}

impl Command {
    /// Creates a command from its name and arguments.
    pub fn new(words: &[&str], rule: Rule) -> Command {
        Command { words: words.iter().map(|word| (*word).to_owned()).collect(), rule }
    }

    /// Creates a script that runs commands in this version of the protocol, and returns all their replies.
    pub fn script(commands: Vec<Command>, protocol: &str) -> Command {
        let rule = Rule::Each(commands.iter().map(|command| command.rule.clone()).collect());
        let mut script = Command::new(&["EVAL", SCRIPT, "0", protocol], rule);
        for Command { words, .. } in commands {
            script.words.push(words.len().to_string());
            script.words.extend(words);
        }
        script
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for word in self.words.iter().take(40) {
            match word.len() {
                1..300 if word.bytes().all(|byte| byte.is_ascii_graphic()) => write!(f, "{word} ")?,
                0..300 => write!(f, "{word:?} ")?,
                len => write!(f, "<{len} bytes, ending in {:?}> ", word.chars().last().unwrap())?,
            }
        }
        if self.words.len() > 40 { write!(f, "<{} words in all>", self.words.len()) } else { Ok(()) }
    }
}

#[derive(Clone)]
enum Part {
    Word(&'static str),
    Optional(Vec<Part>),
    OneOf(Vec<Vec<Part>>),
    Few(Vec<Part>),
    Many(Vec<Part>),
    Counted(Vec<Part>),
}

/// One line of the templates.
#[derive(Clone)]
pub struct Template {
    parts: Vec<Part>,
    rule: Rule,
    is_exact: bool,
}

/// Returns the templates of each family of commands. Each appears as often as its weight says.
pub fn families(templates: &'static str) -> Vec<Vec<Template>> {
    let family = |text: &'static str| text.lines().filter(|line| !line.starts_with('#')).flat_map(parse_line).collect();
    templates.split("\n\n").skip(1).map(family).collect()
}

fn parse_line(line: &'static str) -> Vec<Template> {
    let mut tokens = line.split_whitespace().peekable();
    let weight = tokens.next_if(|token| token.ends_with('x')).map_or(1, |it| it.trim_end_matches('x').parse().unwrap());
    let is_exact = tokens.next_if_eq(&"exact:").is_some();
    let rule = match tokens.next_if(|token| token.ends_with(':')) {
        None => Rule::Equal,
        Some("unordered:") => Rule::Unordered,
        Some("pairs:") => Rule::Pairs,
        Some("random:") => Rule::Random,
        Some("time:") => Rule::Time,
        Some(mark) => panic!("unknown mark {mark}"),
    };
    let parts = parse(&mut tokens);
    assert_eq!(tokens.next(), None, "unbalanced brackets: {line}");
    vec![Template { parts, rule, is_exact }; weight]
}

/// Parses up to the next closing bracket or `|`.
fn parse(tokens: &mut Peekable<SplitWhitespace<'static>>) -> Vec<Part> {
    let mut parts = Vec::new();
    while let Some(token) = tokens.next_if(|token| !["]", ")", "|", "}", "}}"].contains(token)) {
        let (part, end) = match token {
            "[" => (Part::Optional(parse(tokens)), "]"),
            "{" => (Part::Few(parse(tokens)), "}"),
            "{{" => (Part::Many(parse(tokens)), "}}"),
            "#{" => (Part::Counted(parse(tokens)), "}"),
            "(" => {
                let mut alternatives = vec![parse(tokens)];
                while tokens.next_if_eq(&"|").is_some() {
                    alternatives.push(parse(tokens));
                }
                (Part::OneOf(alternatives), ")")
            }
            word => {
                parts.push(Part::Word(word));
                continue;
            }
        };
        assert_eq!(tokens.next(), Some(end));
        parts.push(part);
    }
    parts
}

/// Creates random commands.
pub struct Generator {
    /// The source of all choices.
    pub rng: Rng,
    templates: Vec<Template>,
    /// Unix time in seconds, to which absolute deadlines are added.
    started: u64,
    /// Number of deadlines so far.
    deadlines: u64,
    /// The milliseconds of the newest stream ID.
    newest_id: u64,
    /// Whether the current command has hundreds of arguments, which then need to differ.
    is_large: bool,
}

impl Generator {
    /// Creates a generator that favors one family, so that its commands build on each other.
    pub fn new(seed: u64, families: &[Vec<Template>]) -> Generator {
        let (mut templates, favorite) = (families.concat(), &families[seed as usize % families.len()]);
        templates.extend(favorite.iter().cycle().take(templates.len()).cloned().collect::<Vec<_>>());
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        Generator { rng: Rng::with_seed(seed), templates, started, deadlines: 0, newest_id: 0, is_large: false }
    }

    /// Returns the next command.
    pub fn command(&mut self) -> Command {
        let Template { parts, rule, is_exact } = self.templates[self.rng.usize(..self.templates.len())].clone();
        let mut words = Vec::new();
        self.is_large = false;
        self.expand(&parts, &mut words);
        if !is_exact && self.rng.u8(..12) == 0 {
            self.spoil(&mut words);
        }
        if self.rng.u8(..10) == 0 {
            words[0].make_ascii_lowercase();
        }
        Command { words, rule }
    }

    /// Removes, adds or replaces an argument.
    fn spoil(&mut self, words: &mut Vec<String>) {
        let (at, junk) = (self.rng.usize(..words.len()), self.pick(&JUNK));
        // Without their order, geospatial results would be unspecified.
        if at == 0 || ["ASC", "DESC"].contains(&&*words[at]) {
            words.push(junk);
        } else if at == 1 {
            words.pop();
        } else {
            words[at] = junk;
        }
    }

    fn expand(&mut self, parts: &[Part], words: &mut Vec<String>) {
        for part in parts {
            let (parts, times) = match part {
                Part::Word(word) => {
                    let name = word.strip_prefix('<').and_then(|word| word.strip_suffix('>'));
                    words.push(
                        name.map_or_else(|| word.replace("\\x20", " ").replace("\\x0a", "\n"), |name| self.value(name)),
                    );
                    continue;
                }
                Part::Optional(parts) => (parts, usize::from(self.rng.u8(..5) < 2)),
                Part::OneOf(alternatives) => (&alternatives[self.rng.usize(..alternatives.len())], 1),
                Part::Many(parts) if self.rng.u8(..40) == 0 => {
                    self.is_large = true;
                    (parts, self.rng.usize(100..700))
                }
                Part::Few(parts) | Part::Many(parts) | Part::Counted(parts) => (parts, self.rng.usize(1..=3)),
            };
            if matches!(part, Part::Counted(_)) {
                words.push(times.to_string());
            }
            (0..times).for_each(|_| self.expand(parts, words));
        }
    }

    fn pick(&mut self, choices: &[&str]) -> String {
        choices[self.rng.usize(..choices.len())].to_owned()
    }

    /// Returns a value for `<name>`.
    pub fn value(&mut self, name: &str) -> String {
        let is_rare = self.rng.u8(..20) == 0;
        match name {
            "any" => format!("{}-{}", self.pick(&TYPES), self.rng.u8(1..=2)),
            _ if TYPES.contains(&name) && is_rare => self.value("any"),
            _ if TYPES.contains(&name) || ["sketch", "places", "group", "consumer"].contains(&name) => {
                format!("{name}-{}", self.pick(&["1", "1", "2"]))
            }
            "member" if self.is_large || self.rng.u8(..10) == 0 => format!("m{}", self.rng.u16(..1000)),
            // These are longer than a store key, and differ only at the end.
            "member" | "value" if is_rare && !self.is_large => "l".repeat(5000) + &self.pick(&["a", "b", "c"]),
            "member" => self.pick(&MEMBERS),
            "value" if self.rng.bool() => self.value("integer"),
            "value" => self.pick(&MEMBERS),
            "integer" if is_rare => self.pick(&["9223372036854775807", "-9223372036854775808", "4294967296"]),
            // Redis 7.0 saturates a signed field upward if it is set to the lowest 64-bit integer.
            "bit-integer" if is_rare => self.pick(&["9223372036854775807", "-9223372036854000000", "4294967296"]),
            "integer" | "bit-integer" => self.rng.i16(-20..300).to_string(),
            "index" if is_rare => self.rng.i16(-700..700).to_string(),
            "index" => self.pick(&["0", "0", "0", "1", "2", "3", "7", "-1", "-1", "-1", "-2", "-3", "-8"]),
            "count" if is_rare => self.rng.u16(..400).to_string(),
            "count" => self.rng.u8(..6).to_string(),
            // Sums of quarters are exact in every number format.
            "float" => (f64::from(self.rng.i16(-40..40)) / 4.0).to_string(),
            "score" if is_rare && !self.is_large => self.pick(&["inf", "-inf", "+inf", "1e3", "-0", "0.0625"]),
            "score" if self.rng.bool() => self.value("float"),
            "score" => self.rng.u8(..4).to_string(),
            "score-bound" if self.rng.u8(..3) == 0 => self.pick(&["-inf", "+inf", "(inf", "(-inf"]),
            "score-bound" => self.pick(&["", "", "("]) + &self.value("score"),
            "name-bound" if self.rng.u8(..3) == 0 => self.pick(&["-", "+"]),
            "name-bound" => self.pick(&["[", "("]) + &self.value("member"),
            "ttl" => self.ttl().to_string(),
            "ttl-ms" => (1000 * self.ttl()).to_string(),
            "at" => (self.started + self.ttl()).to_string(),
            "at-ms" => (1000 * (self.started + self.ttl())).to_string(),
            "timeout" if is_rare => self.pick(&["-1", "x", ""]),
            "timeout" => "0.002".to_owned(),
            "new-id" => {
                self.newest_id += self.rng.u64(..2);
                let sequence = self.pick(&["-*", "-*", "-1", ""]);
                format!("{}{sequence}", self.newest_id)
            }
            "id" => format!("{}{}", self.newest_id.saturating_sub(self.rng.u64(..8)), self.pick(&["-0", "-1", ""])),
            "id-bound" if self.rng.bool() => self.pick(&["-", "+"]),
            "id-bound" => self.pick(&["", "", "("]) + &self.value("id"),
            "database" => self.pick(&["0", "1", "1", "15", "16"]),
            "pattern" => self.pick(&["*", "s*", "*-1", "?", "[a-c]*", "[^a]", "m1?", "\\a", "l*b", "list-2"]),
            "bit" if is_rare => self.rng.u32(..100_000).to_string(),
            "bit" => self.rng.u8(..40).to_string(),
            "bit-type" => self.pick(&["u1", "u4", "i5", "u8", "i8", "i16", "u63", "i64", "u64"]),
            "bit-field" => self.pick(&["", "#"]) + &self.rng.u8(..20).to_string(),
            "longitude" => format!("{:.6}", 10.0 + 4.0 * self.rng.f64()),
            "latitude" => format!("{:.6}", 50.0 + 4.0 * self.rng.f64()),
            "distance" => self.pick(&["0", "50", "150.5", "400", "200000"]),
            "unit" => self.pick(&["km", "km", "m", "MI", "ft"]),
            _ => panic!("unknown value <{name}>"),
        }
    }

    /// Returns a time to live in seconds. Any two differ by hours, so that their order does not depend on timing.
    fn ttl(&mut self) -> u64 {
        self.deadlines += 1;
        10_000 * (1 + self.deadlines * 7919 % 10_007)
    }
}
