//! Geohashes and distances. Clients compare coordinates as text and see the order in which cells are searched, so
//! rounding and cell selection match Redis.

use std::ops::{Range, RangeInclusive};

/// Maximum absolute latitude in the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
const LONGITUDE_MAX: f64 = 180.0;
/// Number of bits for each coordinate in a score.
const DEPTH_MAX: u32 = 26;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Half the equator's length in the Mercator projection.
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;

/// A position in degrees.
#[derive(Clone, Copy, Default)]
pub(super) struct Point {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Point {
    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// Returns the center of the cell that a score encodes.
    pub(super) fn from_score(score: f64) -> Point {
        let bits = score as u64;
        let cell = Cell { column: even_bits(bits >> 1), row: even_bits(bits), depth: DEPTH_MAX };
        let center = |range: Range<f64>, max: f64| ((range.start + range.end) / 2.0).clamp(-max, max);
        Point { longitude: center(cell.longitudes(), LONGITUDE_MAX), latitude: center(cell.latitudes(), LATITUDE_MAX) }
    }

    pub(super) fn score(self) -> f64 {
        Cell::around(self, DEPTH_MAX, LATITUDE_MAX).bits() as f64
    }

    /// Returns the standard geohash, whose latitudes reach the poles. A score has too few bits for its last digit.
    pub(super) fn geohash(self) -> Vec<u8> {
        const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = Cell::around(self, DEPTH_MAX, 90.0).bits();
        (1..=10).map(|digit| DIGITS[(bits >> (2 * DEPTH_MAX - 5 * digit)) as usize % 32]).chain(*b"0").collect()
    }

    /// Returns the great-circle distance in meters, by the haversine formula.
    pub(super) fn distance(self, other: Point) -> f64 {
        let from = self.latitude.to_radians();
        let to = other.latitude.to_radians();
        let across = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if across == 0.0 {
            return EARTH_RADIUS_METERS * (to - from).abs();
        }
        let along = ((to - from) / 2.0).sin();
        2.0 * EARTH_RADIUS_METERS * (along * along + from.cos() * to.cos() * across * across).sqrt().min(1.0).asin()
    }
}

/// A rectangle in a grid with 2 to the power of `depth` rows and columns.
#[derive(Clone, Copy)]
struct Cell {
    column: u32,
    row: u32,
    depth: u32,
}

impl Cell {
    fn around(point: Point, depth: u32, latitude_max: f64) -> Cell {
        let index = |degrees: f64, max: f64| ((degrees + max) / (2.0 * max) * f64::from(1 << depth)) as u32;
        Cell { column: index(point.longitude, LONGITUDE_MAX), row: index(point.latitude, latitude_max), depth }
    }

    /// Returns the column and the row with their bits interleaved.
    fn bits(self) -> u64 {
        let spread = |index: u32| (0..32).fold(0, |bits, bit| bits | u64::from(index >> bit & 1) << (2 * bit));
        spread(self.column) << 1 | spread(self.row)
    }

    fn scores(self) -> Range<u64> {
        let shift = 2 * (DEPTH_MAX - self.depth);
        self.bits() << shift..(self.bits() + 1) << shift
    }

    fn degrees(self, index: u32, max: f64) -> Range<f64> {
        let edge = |index: f64| -max + index / f64::from(1 << self.depth) * (2.0 * max);
        edge(index.into())..edge(f64::from(index) + 1.0)
    }

    fn longitudes(self) -> Range<f64> {
        self.degrees(self.column, LONGITUDE_MAX)
    }

    fn latitudes(self) -> Range<f64> {
        self.degrees(self.row, LATITUDE_MAX)
    }

    /// Returns a neighbor. The grid wraps around at its edges.
    fn moved(self, east: i32, north: i32) -> Cell {
        let step = |index: u32, by| if by == 0 { index } else { index.wrapping_add_signed(by) % (1 << self.depth) };
        Cell { column: step(self.column, east), row: step(self.row, north), ..self }
    }
}

/// Packs every second bit, starting with the lowest.
fn even_bits(bits: u64) -> u32 {
    (0..32).fold(0, |index, bit| index | u32::from(bits >> (2 * bit) & 1 == 1) << bit)
}

/// A search area, in meters.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

impl Shape {
    /// Returns a point's distance from the center, if it lies within the shape.
    pub(super) fn distance_within(self, center: Point, point: Point) -> Option<f64> {
        match self {
            Shape::Circle { radius } => Some(center.distance(point)).filter(|distance| *distance <= radius),
            Shape::Box { width, height } => {
                let is_inside = point.distance(Point { latitude: center.latitude, ..point }) <= height / 2.0
                    && point.distance(Point { longitude: center.longitude, ..point }) <= width / 2.0;
                is_inside.then(|| center.distance(point))
            }
        }
    }

    /// Returns the longitudes and latitudes that enclose the shape, and the distance to its farthest point.
    fn extent(self, center: Point) -> (RangeInclusive<f64>, RangeInclusive<f64>, f64) {
        let (east, north, reach) = match self {
            Shape::Circle { radius } => (radius, radius, radius),
            Shape::Box { width, height } => (width / 2.0, height / 2.0, (width / 2.0).hypot(height / 2.0)),
        };
        let north = (north / EARTH_RADIUS_METERS).to_degrees();
        // Meridians are closest at the edge that is nearer to a pole.
        let east = (east / EARTH_RADIUS_METERS / (center.latitude.abs() + north).to_radians().cos()).to_degrees();
        let around = |middle: f64, half: f64| middle - half..=middle + half;
        (around(center.longitude, east), around(center.latitude, north), reach)
    }

    /// Returns disjoint score ranges that cover the shape: the center's cell and some of its eight neighbors.
    pub(super) fn score_ranges(self, center: Point) -> Vec<Range<u64>> {
        let (longitudes, latitudes, reach) = self.extent(center);
        let ((west, east), (south, north)) = (longitudes.into_inner(), latitudes.into_inner());
        let mut cell = Cell::around(center, depth_for(reach, center.latitude), LATITUDE_MAX);
        let is_too_fine = cell.moved(0, 1).latitudes().end < north
            || cell.moved(0, -1).latitudes().start > south
            || cell.moved(1, 0).longitudes().end < east
            || cell.moved(-1, 0).longitudes().start > west;
        if is_too_fine && cell.depth > 1 {
            cell = Cell::around(center, cell.depth - 1, LATITUDE_MAX);
        }
        let is_needed = |step: i32, own: Range<f64>, min: f64, max: f64| match step {
            _ if cell.depth == 1 => true,
            1 => own.end <= max,
            -1 => own.start >= min,
            _ => true,
        };
        let mut ranges = Vec::new();
        for (x, y) in [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)] {
            let scores = cell.moved(x, y).scores();
            let is_new = !ranges.contains(&scores);
            if is_new && is_needed(x, cell.longitudes(), west, east) && is_needed(y, cell.latitudes(), south, north) {
                ranges.push(scores);
            }
        }
        ranges
    }
}

/// Returns the depth at which cells are somewhat larger than a distance.
fn depth_for(meters: f64, latitude: f64) -> u32 {
    let doublings = (0..32).take_while(|times| meters * f64::from(1_u32 << times) < HALF_EQUATOR_METERS).count() as u32;
    let narrowing = u32::from(latitude.abs() > 66.0) + u32::from(latitude.abs() > 80.0);
    doublings.saturating_sub(1 + narrowing).clamp(1, DEPTH_MAX)
}
