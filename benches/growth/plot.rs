//! Line charts as SVG.

use std::path::Path;

use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;

/// A line chart. The vertical axis begins at zero.
pub(crate) struct Chart<'a> {
    pub(crate) title: &'a str,
    pub(crate) x_label: &'a str,
    pub(crate) y_label: &'a str,
    /// The name and the points of each line.
    pub(crate) lines: Vec<(String, Vec<(u64, f64)>)>,
}

impl Chart<'_> {
    pub(crate) fn draw<X>(self, x_axis: X, file: &Path) -> anyhow::Result<()>
    where
        X: AsRangedCoord<Value = u64, CoordDescType: ValueFormatter<u64>>,
    {
        file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let area = SVGBackend::new(file, (760, 400)).into_drawing_area();
        area.fill(&WHITE)?;
        let top = self.lines.iter().flat_map(|(_, points)| points).map(|(_, y)| *y).fold(0.0, f64::max);
        let mut builder = ChartBuilder::on(&area);
        builder.caption(self.title, ("sans-serif", 20)).margin(36).x_label_area_size(40).y_label_area_size(90);
        let mut chart = builder.build_cartesian_2d(x_axis, 0.0..top * 1.1)?;
        let mut mesh = chart.configure_mesh();
        mesh.x_labels(5).light_line_style(TRANSPARENT).label_style(FONT);
        mesh.x_desc(self.x_label).y_desc(self.y_label).draw()?;
        for ((name, points), colour) in self.lines.into_iter().zip([BLUE, RED, BLACK].iter().cycle()) {
            let line = chart.draw_series(LineSeries::new(points, colour).point_size(3))?;
            line.label(name).legend(|(x, y)| PathElement::new([(x, y), (x + 20, y)], *colour));
        }
        chart.configure_series_labels().label_font(FONT).position(SeriesLabelPosition::LowerRight).draw()?;
        Ok(area.present()?)
    }
}

const FONT: (&str, u32) = ("sans-serif", 16);
