//! `GEOSEARCH`, `GEORADIUS` and their variants.

use std::ops::Bound;

use bytes::Bytes;
use coracle_level::collections::Score;

use super::{
    POINT_COST, distance_reply,
    grid::{Point, Shape},
    point, point_reply, position, unit,
};
use crate::{
    command::{
        Arguments, Outcome,
        sorted_sets::{MEMBER_BYTES, store},
    },
    data::{
        Db, Result,
        sorted_set::{SortedSet, Span},
    },
    error, number,
    resp::Reply,
};

/// Returns the source and target key positions in a `GEORADIUS` or `GEORADIUSBYMEMBER` request.
pub(super) fn key_positions(request: &[Bytes]) -> Vec<usize> {
    let mut at = 5;
    let mut target = None;
    while at + 1 < request.len() {
        if request[at].eq_ignore_ascii_case(b"STORE") || request[at].eq_ignore_ascii_case(b"STOREDIST") {
            at += 1;
            target = Some(at);
        }
        at += 1;
    }
    [1].into_iter().chain(target).collect()
}

#[derive(Clone, Copy)]
enum Center {
    Given(Point),
    Member(Point),
}

#[derive(Default)]
struct Search<'a> {
    center: Option<Center>,
    /// The shape, and its unit in meters.
    shape: Option<(Shape, f64)>,
    is_descending: Option<bool>,
    count: Option<usize>,
    /// Whether to stop at the first `count` matches, rather than find the nearest.
    is_any: bool,
    with_distance: bool,
    with_hash: bool,
    with_point: bool,
    target: Option<&'a Bytes>,
    stores_distance: bool,
}

struct Match {
    name: Bytes,
    score: Score,
    meters: f64,
}

impl<'a> Search<'a> {
    fn parse(&mut self, db: &mut Db<'_>, set: Option<&SortedSet>, mut args: Arguments<'a>) -> Result<()> {
        let is_search = args.command.starts_with("geosearch");
        let may_store = matches!(args.command, "georadius" | "georadiusbymember");
        if args.command.starts_with("georadiusbymember") {
            self.center = Some(member(db, set, args.word()?)?);
            // Redis ignores an invalid radius if the key is absent.
            let words = args.take(2)?;
            self.shape = set.map(|_| circle(words)).transpose()?;
        } else if !is_search {
            self.center = Some(Center::Given(point(args.word()?, args.word()?)?));
            self.shape = Some(circle(args.take(2)?)?);
        }
        while let Some(option) = args.option() {
            match (&*option, self.center, self.shape) {
                ("WITHDIST", ..) => self.with_distance = true,
                ("WITHHASH", ..) => self.with_hash = true,
                ("WITHCOORD", ..) => self.with_point = true,
                ("ANY", ..) => self.is_any = true,
                ("ASC" | "DESC", ..) => self.is_descending = Some(option == "DESC"),
                ("COUNT", ..) => match usize::try_from(args.integer()?) {
                    Ok(count @ 1..) => self.count = Some(count),
                    _ => return Err(Reply::error("ERR COUNT must be > 0").into()),
                },
                ("STORE" | "STOREDIST", ..) if may_store => {
                    (self.target, self.stores_distance) = (Some(args.word()?), option == "STOREDIST");
                }
                ("STOREDIST", ..) if args.command == "geosearchstore" => self.stores_distance = true,
                ("FROMMEMBER", None | Some(Center::Member(_)), _) if is_search => {
                    self.center = Some(member(db, set, args.word()?)?);
                }
                ("FROMLONLAT", None | Some(Center::Given(_)), _) if is_search => {
                    self.center = Some(Center::Given(point(args.word()?, args.word()?)?));
                }
                ("BYRADIUS", _, None | Some((Shape::Circle { .. }, _))) if is_search => {
                    self.shape = Some(circle(args.take(2)?)?);
                }
                ("BYBOX", _, None | Some((Shape::Box { .. }, _))) if is_search => {
                    self.shape = Some(rectangle(args.take(3)?)?);
                }
                _ => return Err(error::syntax().into()),
            }
        }
        self.check(args.command, is_search)
    }

    fn check(&self, command: &str, is_search: bool) -> Result<()> {
        let error = if self.target.is_some() && self.has_details() {
            let what = if is_search { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if is_search && self.center.is_none() {
            format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {command}")
        } else if is_search && self.shape.is_none() {
            format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {command}")
        } else if self.is_any && self.count.is_none() {
            "ERR the ANY argument requires COUNT argument".to_owned()
        } else {
            return Ok(());
        };
        Err(Reply::error(error).into())
    }

    fn has_details(&self) -> bool {
        self.with_distance || self.with_hash || self.with_point
    }

    fn run(&self, db: &mut Db<'_>, set: &SortedSet, center: Point, shape: Shape) -> Result<Vec<Match>> {
        let mut matches = Vec::new();
        let count = self.count.unwrap_or(usize::MAX);
        let enough = if self.is_any { count } else { usize::MAX };
        for scores in shape.score_ranges(center) {
            let [min, max] = [scores.start, scores.end].map(|score| Score::new(score as f64));
            let mut members = set.scan(db, &Span::scores(Bound::Included(min), Bound::Excluded(max)), false, 0, 32)?;
            while matches.len() < enough
                && let Some((name, score)) = members.next(db)?
            {
                db.spend(POINT_COST)?;
                if let Some(meters) = shape.distance_within(center, Point::from_score(score.get())) {
                    db.keep(MEMBER_BYTES + name.len())?;
                    matches.push(Match { name, score, meters });
                }
            }
        }
        match self.is_descending.or((self.count.is_some() && !self.is_any).then_some(false)) {
            Some(true) => matches.sort_by(|one, other| other.meters.total_cmp(&one.meters)),
            Some(false) => matches.sort_by(|one, other| one.meters.total_cmp(&other.meters)),
            None => {}
        }
        matches.truncate(count);
        Ok(matches)
    }

    fn reply(&self, Match { name, score, meters }: Match, unit: f64) -> Reply {
        if !self.has_details() {
            return Reply::Bulk(name);
        }
        let mut fields = vec![Reply::Bulk(name)];
        fields.extend(self.with_distance.then(|| distance_reply(meters / unit)));
        fields.extend(self.with_hash.then(|| Reply::Integer(score.get() as i64)));
        fields.extend(self.with_point.then(|| point_reply(Point::from_score(score.get()))));
        Reply::Array(fields)
    }
}

/// Returns a member's position. Any position will do if there is no set to search.
fn member(db: &mut Db<'_>, set: Option<&SortedSet>, name: &Bytes) -> Result<Center> {
    let point = set.map_or(Ok(Some(Point::default())), |set| position(db, set, name))?;
    Ok(Center::Member(point.ok_or_else(|| Reply::error("ERR could not decode requested zset member"))?))
}

fn length(word: &[u8], what: &str) -> Result<f64> {
    Ok(number::float(word).ok_or_else(|| Reply::error(format!("ERR need numeric {what}")))?)
}

/// Parses a radius and a unit.
fn circle(words: &[Bytes]) -> Result<(Shape, f64)> {
    let radius = length(&words[0], "radius")?;
    if radius < 0.0 {
        return Err(Reply::error("ERR radius cannot be negative").into());
    }
    unit(&words[1]).map(|unit| (Shape::Circle { radius: radius * unit }, unit))
}

/// Parses a width, a height and a unit.
fn rectangle(words: &[Bytes]) -> Result<(Shape, f64)> {
    let width = length(&words[0], "width")?;
    let height = length(&words[1], "height")?;
    if width < 0.0 || height < 0.0 {
        return Err(Reply::error("ERR height or width cannot be negative").into());
    }
    unit(&words[2]).map(|unit| (Shape::Box { width: width * unit, height: height * unit }, unit))
}

pub(super) fn search(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let is_store = args.command == "geosearchstore";
    let mut search = Search { target: if is_store { args.next() } else { None }, ..Search::default() };
    let set = SortedSet::open(db, args.word()?)?;
    search.parse(db, set.as_ref(), args)?;
    let (matches, unit) = match (set, search.center, search.shape) {
        (Some(set), Some(Center::Given(center) | Center::Member(center)), Some((shape, unit))) => {
            (search.run(db, &set, center, shape)?, unit)
        }
        _ => (Vec::new(), 1.0),
    };
    let Some(target) = search.target else {
        return Ok(Reply::Array(matches.into_iter().map(|found| search.reply(found, unit)).collect()));
    };
    let member =
        |Match { name, score, meters }| (name, if search.stores_distance { Score::new(meters / unit) } else { score });
    store(
        db,
        target,
        matches.into_iter().map(member).collect(),
        if is_store { "geosearchstore" } else { "georadiusstore" },
    )
}
