//! The channels and patterns that have subscribers anywhere in the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::LazyLock,
};

use bytes::Bytes;

use super::mailbox::Sender;
use crate::{
    glob::{Cost, Pattern},
    resp::Reply,
};

/// Prefix shared by all keyspace event channels.
const EVENTS: &[u8] = b"__key";
/// Number of channels or patterns visited per lock acquisition. The runtime's thread may be waiting for the hub's lock.
const PAGE_LEN: usize = 256;

/// The events that Redis Sentinel publishes, each on the channel of that name. Clients act on them, so only the node
/// itself may send them.
const SENTINEL_CHANNELS: &str = "\
    +switch-master switch-master +sdown -sdown +odown -odown +reset-master +reboot +role-change -role-change +slave \
    +sentinel +dup-sentinel -dup-sentinel +sentinel-address-switch +sentinel-address-update +sentinel-invalid-addr \
    +monitor -monitor +set +new-epoch +tilt -tilt +try-failover +vote-for-leader +elected-leader +selected-slave \
    +promoted-slave +convert-to-slave +fix-slave-config +config-update-from +failover-detected +failover-end \
    +failover-end-for-timeout +failover-state-select-slave +failover-state-send-slaveof-noone \
    +failover-state-wait-promotion +failover-state-reconf-slaves -failover-abort-not-elected \
    -failover-abort-no-good-slave -failover-abort-slave-timeout +slave-reconf-sent +slave-reconf-sent-be \
    -slave-reconf-sent-timeout +slave-reconf-inprog +slave-reconf-done +replica-reconf-done __sentinel__:hello";
/// Maximum pattern length for Sentinel channels, which every user may subscribe to.
const SENTINEL_PATTERN_BYTES_MAX: usize = 64;

fn sentinel_channels() -> &'static BTreeSet<&'static [u8]> {
    static CHANNELS: LazyLock<BTreeSet<&[u8]>> =
        LazyLock::new(|| SENTINEL_CHANNELS.split(' ').map(str::as_bytes).collect());
    &CHANNELS
}

pub(crate) fn is_sentinel_channel(name: &[u8]) -> bool {
    sentinel_channels().contains(name)
}

/// A subscription's channel or pattern.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Topic {
    Channel(Bytes),
    Pattern(Bytes),
    /// A shard channel, which no pattern matches.
    Shard(Bytes),
}

impl Topic {
    pub(crate) fn channel(name: Bytes, is_sharded: bool) -> Topic {
        if is_sharded { Topic::Shard(name) } else { Topic::Channel(name) }
    }

    pub(crate) fn name(&self) -> &Bytes {
        let (Topic::Channel(name) | Topic::Pattern(name) | Topic::Shard(name)) = self;
        name
    }

    /// Returns 0 for a channel, 1 for a pattern and 2 for a shard channel.
    pub(crate) fn kind(&self) -> usize {
        match self {
            Topic::Channel(_) => 0,
            Topic::Pattern(_) => 1,
            Topic::Shard(_) => 2,
        }
    }

    /// Returns whether the topic asks for keyspace events by name.
    pub(super) fn names_events(&self) -> bool {
        !matches!(self, Topic::Shard(_)) && self.name().starts_with(EVENTS)
    }

    /// Returns whether the topic asks for Sentinel's events by name, as `+switch-master` and `[-+]sdown` do.
    pub(super) fn names_sentinel_events(&self) -> bool {
        match self {
            Topic::Channel(name) => is_sentinel_channel(name),
            Topic::Pattern(text) if text.len() <= SENTINEL_PATTERN_BYTES_MAX => {
                let is_signed = [&b"+"[..], b"-", b"[-+]", b"[+-]", b"\\+"].iter().any(|sign| text.starts_with(sign));
                let matches = |pattern: Pattern| sentinel_channels().iter().any(|name| pattern.matches(name));
                is_sentinel_channel(text) || is_signed && Pattern::new(text).is_ok_and(matches)
            }
            Topic::Pattern(_) | Topic::Shard(_) => false,
        }
    }

    /// Returns whether the topic is a pattern such as `*`, which may match keyspace events without naming them.
    pub(super) fn is_catch_all(&self) -> bool {
        let Topic::Pattern(pattern) = self else { return false };
        let difference = pattern.iter().zip(EVENTS).find(|(byte, literal)| byte != literal);
        difference.is_some_and(|(byte, _)| b"*?[\\".contains(byte))
    }
}

/// Subscribers by connection ID.
pub(super) type Subscribers = BTreeMap<u64, Sender>;

/// The subscribers of one topic.
#[derive(Default)]
pub(super) struct Audience {
    pub(super) local: Subscribers,
    /// Number of subscribers on other nodes.
    pub(super) remote: usize,
}

impl Audience {
    pub(super) fn len(&self) -> usize {
        self.local.len() + self.remote
    }
}

/// All topics with subscribers.
#[derive(Default)]
pub(super) struct Topics {
    channels: BTreeMap<Bytes, Audience>,
    shard_channels: BTreeMap<Bytes, Audience>,
    patterns: BTreeMap<Bytes, (Pattern, Audience)>,
    /// Cost of matching a channel against all patterns.
    match_cost: Cost,
}

impl Topics {
    pub(super) fn get(&self, topic: &Topic) -> Option<&Audience> {
        match topic {
            Topic::Channel(name) => self.channels.get(name),
            Topic::Shard(name) => self.shard_channels.get(name),
            Topic::Pattern(name) => self.patterns.get(name).map(|(_, audience)| audience),
        }
    }

    /// Returns the number of topics of each [kind](Topic::kind).
    pub(super) fn counts(&self) -> [usize; 3] {
        [self.channels.len(), self.patterns.len(), self.shard_channels.len()]
    }

    /// Changes a topic's subscribers, and returns the local subscriber count.
    ///
    /// # Errors
    /// The reply for a pattern that is too long.
    pub(super) fn update(&mut self, topic: &Topic, change: impl FnOnce(&mut Audience)) -> Result<usize, Reply> {
        let audience = match topic {
            Topic::Channel(name) => self.channels.entry(name.clone()).or_default(),
            Topic::Shard(name) => self.shard_channels.entry(name.clone()).or_default(),
            Topic::Pattern(name) => {
                let pattern = Pattern::new(name)?;
                let (_, audience) = self.patterns.entry(name.clone()).or_insert_with(|| {
                    self.match_cost.fixed += pattern.cost().fixed;
                    self.match_cost.per_byte += pattern.cost().per_byte;
                    (pattern, Audience::default())
                });
                audience
            }
        };
        change(audience);
        if audience.len() > 0 {
            return Ok(audience.local.len());
        }
        match topic {
            Topic::Channel(name) => drop(self.channels.remove(name)),
            Topic::Shard(name) => drop(self.shard_channels.remove(name)),
            Topic::Pattern(name) => {
                if let Some((pattern, _)) = self.patterns.remove(name) {
                    self.match_cost.fixed -= pattern.cost().fixed;
                    self.match_cost.per_byte -= pattern.cost().per_byte;
                }
            }
        }
        Ok(0)
    }

    /// Returns the [cost](crate::cpu) of [`Topics::matching`].
    pub(super) fn match_cost(&self, channel: &[u8]) -> usize {
        self.match_cost.of(channel)
    }

    /// Returns the patterns that match a channel.
    pub(super) fn matching(&self, channel: &[u8]) -> impl Iterator<Item = (&Bytes, &Audience)> {
        let matching = self.patterns.iter().filter(move |(_, (pattern, _))| pattern.matches(channel));
        matching.map(|(name, (_, audience))| (name, audience))
    }

    /// Returns the next few channels, in order.
    pub(super) fn channels_after(&self, is_sharded: bool, last: Option<&Bytes>) -> Vec<Bytes> {
        let channels = if is_sharded { &self.shard_channels } else { &self.channels };
        page(channels, last).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the next few patterns, in order, each with its subscriber count.
    pub(super) fn patterns_after(&self, last: Option<&Bytes>) -> Vec<(Bytes, Pattern, usize)> {
        let page = page(&self.patterns, last);
        page.map(|(name, (pattern, audience))| (name.clone(), pattern.clone(), audience.len())).collect()
    }
}

fn page<'a, V>(map: &'a BTreeMap<Bytes, V>, last: Option<&Bytes>) -> impl Iterator<Item = (&'a Bytes, &'a V)> {
    map.range::<Bytes, _>((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)).take(PAGE_LEN)
}
