//! Line plots as SVG.

use std::{
    error::Error,
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
};

use plotters::{
    coord::ranged1d::{AsRangedCoord, ValueFormatter},
    prelude::*,
};

const SIZE: (u32, u32) = (720, 420);
/// Lines with more points than this are drawn without markers.
const MARKERS_MAX: usize = 40;

/// Scale of an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Linear from zero.
    Linear,
    /// Logarithmic.
    Log,
}

/// An axis of a plot.
#[derive(Clone, Copy, Debug)]
pub struct Axis {
    /// Quantity with its unit.
    pub label: &'static str,
    /// Scale of the axis.
    pub scale: Scale,
}

/// A line: its name, and its points from left to right.
pub type Line = (String, Vec<(f64, f64)>);

/// A plot.
#[derive(Clone, Debug)]
pub struct Plot {
    /// Title above the plot.
    pub title: String,
    /// Horizontal axis.
    pub x: Axis,
    /// Vertical axis.
    pub y: Axis,
    /// Lines of the plot.
    pub lines: Vec<Line>,
}

impl Plot {
    /// Writes the plot into a directory, which is created if it does not exist. Returns the path.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, folder: &Path, name: &str) -> io::Result<PathBuf> {
        fs::create_dir_all(folder)?;
        let path = folder.join(format!("{name}.svg"));
        fs::write(&path, self.render().map_err(|error| io::Error::other(error.to_string()))?)?;
        Ok(path)
    }

    fn render(&self) -> Result<String, Box<dyn Error>> {
        let points = || self.lines.iter().flat_map(|(_, points)| points);
        let x = self.x.scale.range(points().map(|point| point.0));
        let y = self.y.scale.range(points().map(|point| point.1));
        match (self.x.scale, self.y.scale) {
            (Scale::Linear, Scale::Linear) => self.draw(x, y),
            (Scale::Linear, Scale::Log) => self.draw(x, y.log_scale()),
            (Scale::Log, Scale::Linear) => self.draw(x.log_scale(), y),
            (Scale::Log, Scale::Log) => self.draw(x.log_scale(), y.log_scale()),
        }
    }

    fn draw<X, Y>(&self, x: X, y: Y) -> Result<String, Box<dyn Error>>
    where
        X: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
        Y: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
    {
        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
            area.fill(&WHITE)?;
            let mut builder = ChartBuilder::on(&area);
            builder.caption(&self.title, ("sans-serif", 16)).margin(16).x_label_area_size(40).y_label_area_size(60);
            let mut chart = builder.build_cartesian_2d(x, y)?;
            let label = |value: &f64| short(*value);
            let mut mesh = chart.configure_mesh();
            mesh.x_desc(self.x.label).y_desc(self.y.label).max_light_lines(0);
            mesh.x_label_formatter(&label).y_label_formatter(&label).draw()?;
            for (number, (name, points)) in self.lines.iter().enumerate() {
                let style = Palette99::pick(number).stroke_width(2);
                let marker = if points.len() <= MARKERS_MAX { 3 } else { 0 };
                let series = chart.draw_series(LineSeries::new(points.iter().copied(), style).point_size(marker))?;
                series.label(name).legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], style));
            }
            chart.configure_series_labels().position(SeriesLabelPosition::UpperLeft).draw()?;
            area.present()?;
        }
        Ok(svg)
    }
}

impl Scale {
    /// Returns a non-empty axis range that covers the positive values.
    fn range(self, values: impl Iterator<Item = f64>) -> Range<f64> {
        let bounds = values.filter(|value| *value > 0.0).map(|value| (value, value));
        let (min, max) = bounds.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or((1.0, 1.0));
        match self {
            Scale::Linear => 0.0..max * 1.1,
            Scale::Log => 10_f64.powf(min.log10().floor())..10_f64.powf(max.log10().floor() + 1.0),
        }
    }
}

/// Formats a number with at most four characters: 1500 becomes 1.5k.
fn short(value: f64) -> String {
    let (scaled, unit) = match value {
        value if value >= 1e9 => (value / 1e9, "G"),
        value if value >= 1e6 => (value / 1e6, "M"),
        value if value >= 1e3 => (value / 1e3, "k"),
        value => (value, ""),
    };
    let text = format!("{scaled:.2}");
    format!("{}{unit}", text.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_covers_the_values() {
        assert_eq!(Scale::Linear.range([5.0, 10.0].into_iter()), 0.0..11.0);
        assert_eq!(Scale::Log.range([2.0, 0.0, 5000.0].into_iter()), 1.0..10_000.0);
    }

    #[test]
    fn empty_lines_and_single_points_can_be_plotted() {
        for points in [Vec::new(), vec![(1.0, 1.0)], vec![(0.0, 0.0)]] {
            for scale in [Scale::Linear, Scale::Log] {
                let axis = Axis { label: "x", scale };
                let plot =
                    Plot { title: "a < b".to_owned(), x: axis, y: axis, lines: vec![("l".to_owned(), points.clone())] };
                let svg = plot.render().unwrap();
                assert!(svg.ends_with("</svg>\n") && svg.contains("a &lt; b") && !svg.contains("NaN"), "{svg}");
            }
        }
    }

    #[test]
    fn numbers_are_formatted_with_units() {
        let shown = [0.25, 1.0, 1500.0, 2e6].map(short);
        assert_eq!(shown, ["0.25", "1", "1.5k", "2M"]);
    }
}
