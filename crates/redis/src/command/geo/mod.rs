//! Geospatial commands, which store each position as a sorted set score.

mod grid;
mod search;

use bytes::Bytes;
use coracle_level::collections::Score;

use self::grid::Point;
use super::{
    Arguments, Keys, Outcome, Spec,
    sorted_sets::{self, AddOptions},
};
use crate::{
    cpu,
    data::{Db, Result, sorted_set::SortedSet},
    error,
    resp::Reply,
    score,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::write("geoadd", -5, Keys::ONE, geoadd),
    Spec::read("geopos", -2, Keys::ONE, geopos),
    Spec::read("geohash", -2, Keys::ONE, geohash),
    Spec::read("geodist", -4, Keys::ONE, geodist),
    Spec::read("geosearch", -7, Keys::ONE, search::search),
    Spec::write("geosearchstore", -8, Keys::TWO, search::search),
    Spec::write("georadius", -6, Keys::Found((1, 1, 1), search::key_positions), search::search),
    Spec::write("georadiusbymember", -5, Keys::Found((1, 1, 1), search::key_positions), search::search),
    Spec::read("georadius_ro", -6, Keys::ONE, search::search),
    Spec::read("georadiusbymember_ro", -5, Keys::ONE, search::search),
];

/// [Cost](cpu) of decoding a position, and of measuring or printing it.
const POINT_COST: usize = 5 * cpu::ITEM;

fn geoadd(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let options = AddOptions::parse(&mut args);
    let (triples @ [_, ..], []) = args.rest().as_chunks() else { return Err(error::syntax().into()) };
    if options.nx && options.xx {
        return Err(error::syntax().into());
    }
    let members = triples.iter().map(|[longitude, latitude, name]| Ok((name, point(longitude, latitude)?.score())));
    sorted_sets::add(db, key, options, &members.collect::<Result<Vec<_>>>()?)
}

fn geopos(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    describe(db, args, Reply::NullArray, point_reply)
}

fn geohash(db: &mut Db<'_>, args: Arguments<'_>) -> Outcome {
    describe(db, args, Reply::Null, |point| Reply::Bulk(point.geohash().into()))
}

/// Replies with a description of each member that follows the key.
fn describe(db: &mut Db<'_>, args: Arguments<'_>, absent: Reply, reply: fn(Point) -> Reply) -> Outcome {
    db.spend(args.len() * POINT_COST)?;
    let reply = |score: Option<Score>| score.map_or(absent.clone(), |score| reply(Point::from_score(score.get())));
    Ok(Reply::Array(sorted_sets::scores(db, args)?.into_iter().map(reply).collect()))
}

fn geodist(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let from = args.word()?;
    let to = args.word()?;
    let unit = match args.rest() {
        [] => 1.0,
        [word] => unit(word)?,
        _ => return Err(error::syntax().into()),
    };
    let Some(set) = SortedSet::open(db, key)? else { return Ok(Reply::Null) };
    let points = position(db, &set, from)?.zip(position(db, &set, to)?);
    Ok(points.map_or(Reply::Null, |(from, to)| distance_reply(from.distance(to) / unit)))
}

fn position(db: &mut Db<'_>, set: &SortedSet, name: &Bytes) -> Result<Option<Point>> {
    Ok(set.score(db, name)?.map(|score| Point::from_score(score.get())))
}

fn point(longitude: &[u8], latitude: &[u8]) -> Result<Point> {
    let longitude = score::parse(longitude)?;
    let latitude = score::parse(latitude)?;
    let invalid = || Reply::error(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}")).into();
    Some(Point { longitude, latitude }).filter(|point| point.is_valid()).ok_or_else(invalid)
}

/// Parses a unit, and returns its length in meters.
fn unit(word: &[u8]) -> Result<f64> {
    match &*word.to_ascii_lowercase() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(Reply::error("ERR unsupported unit provided. please use M, KM, FT, MI").into()),
    }
}

fn point_reply(point: Point) -> Reply {
    let text = |degrees: f64| format!("{degrees:.17}").trim_end_matches('0').trim_end_matches('.').to_owned();
    Reply::Array(vec![Reply::Double(text(point.longitude)), Reply::Double(text(point.latitude))])
}

fn distance_reply(distance: f64) -> Reply {
    let fraction = (distance * 10_000.0).round_ties_even() as u64;
    Reply::Bulk(format!("{}.{:04}", fraction / 10_000, fraction % 10_000).into())
}
