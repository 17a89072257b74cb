//! Generates the reference of the server's flags from their table.

use actd_config::{
    flags::{Effect, Flag, Kind, TABLE},
    gates::FEATURE_GATES,
};

use super::{cell, check_generated};

fn row(flag: &Flag) -> String {
    let default = if flag.default.is_empty() { String::new() } else { format!("`{}`", flag.default) };
    let mut meaning = cell(flag.help);
    if let Effect::None { reason } = flag.effect {
        meaning += &format!(". **No effect:** {reason}");
    }
    if flag.key.is_empty() {
        meaning += ". Not in a file";
    } else if flag.key != flag.name {
        meaning += &format!(". In a file: `{}`", flag.key);
    }
    format!("| `--{}` | {default} | {meaning} |\n", flag.name)
}

#[test]
fn flag_reference_is_current() {
    let mut text = String::new();
    for group in TABLE {
        text += &format!("\n## {}\n\n", group.title);
        if !group.about.is_empty() {
            text += &format!("{}\n\n", cell(group.about));
        }
        text += "| flag | default | meaning |\n|---|---|---|\n";
        text.extend(group.flags.iter().filter(|flag| !matches!(flag.kind, Kind::Ignored)).map(row));
    }
    text += "\n## Feature gates\n\nFor `--feature-gates`.\n\n| name | default | meaning |\n|---|---|---|\n";
    for gate in FEATURE_GATES {
        let no_effect = gate.no_effect_reason.map(|reason| format!(". **No effect:** {reason}")).unwrap_or_default();
        text += &format!("| `{}` | `{}` | {}{no_effect} |\n", gate.name, gate.default, cell(gate.help));
    }
    check_generated("flags.md", &text);
}
