//! Tables with box-drawing characters.

/// Formats a table. Headings are centred, cells are aligned to the right.
pub(crate) fn render(headings: &[&str], rows: &[Vec<String>]) -> String {
    let headings: Vec<String> = headings.iter().map(|heading| heading.to_uppercase()).collect();
    render_with_exact_headings(&headings, rows)
}

/// Like [`render`], for headings that contain names, and so must not become capitals.
pub(crate) fn render_with_exact_headings(headings: &[String], rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([headings[column].chars().count()]).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..headings.len()).map(width).collect();
    let border = |left: char, middle: &str, right: char| {
        let lines: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", lines.join(middle))
    };
    let line = |cells: Vec<String>| format!("│ {} │\n", cells.join(" │ "));
    let centred = |(text, width): (&String, &usize)| format!("{text:^width$}");
    let mut table = border('┌', "┬", '┐');
    table += &line(headings.iter().zip(&widths).map(centred).collect());
    table += &border('├', "┼", '┤');
    for row in rows {
        table += &line(row.iter().zip(&widths).map(|(text, width)| format!("{text:>width$}")).collect());
    }
    table + &border('└', "┴", '┘')
}

#[cfg(test)]
mod tests {
    #[test]
    fn headings_are_centred_and_cells_are_right_aligned() {
        let table = super::render(&["id", "is learner"], &[vec!["15067d".into(), "true".into()]]);
        let expected = "┌────────┬────────────┐\n│   ID   │ IS LEARNER │\n├────────┼────────────┤\n\
                        │ 15067d │       true │\n└────────┴────────────┘\n";
        assert_eq!(table, expected);
    }
}
