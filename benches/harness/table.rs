//! Prints results as Markdown tables, each line as soon as it is measured.

use std::fmt;

use Column::{Number, Text};

/// The title and the width of a column.
#[derive(Clone, Copy)]
pub enum Column<'a> {
    Text(&'a str, usize),
    Number(&'a str, usize),
}

pub struct Table<'a> {
    columns: Vec<Column<'a>>,
}

impl<'a> Table<'a> {
    /// Prints the header.
    pub fn begin(columns: &[Column<'a>]) -> Self {
        let mut table = Self { columns: columns.to_vec() };
        let (titles, rules): (Vec<_>, String) = columns
            .iter()
            .map(|column| match *column {
                Text(title, _) => (title, "---|"),
                Number(title, _) => (title, "---:|"),
            })
            .unzip();
        println!();
        table.add(&titles);
        println!("|{rules}");
        table
    }

    pub fn add(&mut self, cells: &[impl AsRef<str>]) {
        assert_eq!(cells.len(), self.columns.len(), "one cell for each column");
        let padded = self.columns.iter().zip(cells).map(|(column, cell)| match *column {
            Text(_, width) => format!(" {:<width$} |", cell.as_ref()),
            Number(_, width) => format!(" {:>width$} |", cell.as_ref()),
        });
        println!("|{}", padded.collect::<String>());
    }
}

/// A table with one result of `actd` in each row.
pub struct Results<'a>(Table<'a>);

impl<'a> Results<'a> {
    pub fn begin(title: &'a str) -> Self {
        Self(Table::begin(&[Text(title, 60), Number("actd", 9), Text("unit", 8), Text("goal", 12), Text("met", 3)]))
    }

    pub fn add(&mut self, name: &str, value: f64, unit: &str) {
        self.add_with_goal(name, value, unit, Goal::Any);
    }

    pub fn add_with_goal(&mut self, name: &str, value: f64, unit: &str, goal: Goal) {
        self.0.add(&[name, &format_number(value), unit, &goal.to_string(), goal.verdict(value, f64::NAN)]);
    }
}

/// The columns of a table that compares `actd` with etcd. [`comparison`] returns the cells of a row.
pub const COMPARISON: [Column; 7] = [
    Text("row", 32),
    Number("actd", 7),
    Number("etcd", 7),
    Text("unit", 8),
    Number("ratio", 5),
    Text("goal", 12),
    Text("met", 3),
];

pub fn comparison(name: &str, [actd, etcd]: [f64; 2], unit: &str, goal: Goal) -> Vec<String> {
    let (ratio, met) = (format_ratio(actd, etcd), goal.verdict(actd, etcd));
    vec![name.into(), format_number(actd), format_number(etcd), unit.into(), ratio, goal.to_string(), met.into()]
}

#[derive(Clone, Copy)]
pub enum Goal {
    /// Maximum of the ratio actd ÷ etcd.
    Ratio(f64),
    /// Maximum of the result of `actd`.
    AtMost(f64),
    /// Minimum of the result of `actd`.
    AtLeast(f64),
    Any,
}

impl Goal {
    pub fn is_met(self, actd: f64, etcd: f64) -> bool {
        match self {
            Self::Ratio(max) => actd / etcd <= max,
            Self::AtMost(max) => actd <= max,
            Self::AtLeast(min) => actd >= min,
            Self::Any => true,
        }
    }

    fn verdict(self, actd: f64, etcd: f64) -> &'static str {
        match self {
            Self::Any => "",
            _ if self.is_met(actd, etcd) => "yes",
            _ => "no",
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ratio(max) => write!(f, "ratio ≤ {max:.2}"),
            Self::AtMost(max) => write!(f, "actd ≤ {max}"),
            Self::AtLeast(min) => write!(f, "actd ≥ {min}"),
            Self::Any => Ok(()),
        }
    }
}

/// Formats a number with about three significant digits.
pub fn format_number(value: f64) -> String {
    let decimals = match value.abs() {
        100.0.. => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.decimals$}")
}

pub fn format_ratio(value: f64, base: f64) -> String {
    if base == 0.0 { "–".to_owned() } else { format!("{:.2}", value / base) }
}
