//! Parses the times that users give to `restore`, `get`, `diff` and `undo`.

use std::time::Duration;

use actd_cli::Exit;
use actd_kit::{backup_options::parse_seconds, logs::local_time};
use actd_replica::backup::{current_second, format_second};
use time::{
    Date, PrimitiveDateTime, Time, UtcOffset, format_description::well_known::Rfc3339, macros::format_description,
};

/// Converts `text`, the value of `flag`, to seconds since 1970. Fails if the time is in the future.
pub(crate) fn past_second(flag: &str, text: &str) -> Result<u64, Exit> {
    /// The clocks of the user and of the members may differ by this number of seconds.
    const CLOCK_DIFFERENCE_MAX: u64 = 2;
    let now = current_second();
    match parse(text, now, |second| local_time(Duration::from_secs(second)).offset()).as_deref() {
        None => Err(Exit::bad_args(format!(
            "--{flag}: cannot parse the time {text:?}; use '2026-12-23 12:03:07' or 12:03:07 (local time), \
             2026-12-23T12:03:07Z, or '10m ago'"
        ))),
        Some(&[second]) if second > now + CLOCK_DIFFERENCE_MAX => Err(Exit::bad_args(format!(
            "--{flag}: {} is in the future; it is now {}",
            format_second(second),
            format_second(now)
        ))),
        Some(&[second]) => Ok(second),
        Some([]) => Err(Exit::bad_args(format!(
            "--{flag}: the local time {text:?} does not exist, because the clocks were put forward; add a time zone"
        ))),
        Some(&[first, .., last]) => Err(Exit::bad_args(format!(
            "--{flag}: the local time {text:?} occurs twice, because the clocks were put back; use {} or {}",
            format_second(first),
            format_second(last)
        ))),
    }
}

/// Returns whether a time means the same on all machines and at all times.
pub(crate) fn is_same_everywhere(text: &str) -> bool {
    let parse_at =
        |now, zone_hours| parse(text, now, |_| UtcOffset::from_hms(zone_hours, 0, 0).unwrap_or(UtcOffset::UTC));
    // Parse it at two arbitrary times, in different time zones.
    let first = parse_at(1 << 30, 0);
    let second = parse_at(1 << 31, 1);
    first.is_some() && first == second
}

/// Returns all seconds that `text` can mean. When daylight saving time begins or ends, a local time means none or two.
/// `offset_at` returns the offset of the local time zone at a second.
fn parse(text: &str, now: u64, offset_at: impl Fn(u64) -> UtcOffset) -> Option<Vec<u64>> {
    const DAY: u64 = 86_400;
    let text = text.trim();
    if let Some(age) = text.strip_suffix("ago") {
        // The first letter of the unit is enough.
        let (number, unit) = age.split_at(age.find(|c: char| !c.is_ascii_digit())?);
        let names = ["seconds", "minutes", "hours", "days"];
        let unit = names.into_iter().find(|name| !unit.trim().is_empty() && name.starts_with(unit.trim()))?;
        return Some(vec![now.checked_sub(parse_seconds(&format!("{number}{}", &unit[..1]))?)?]);
    }
    if let Some(second) = text.strip_prefix('@') {
        return Some(vec![second.parse::<u32>().ok()?.into()]);
    }
    if let Ok(time) = time::OffsetDateTime::parse(&text.replace(" UTC", "Z").replacen(' ', "T", 1), &Rfc3339) {
        return Some(vec![time.unix_timestamp().try_into().ok()?]);
    }
    let (date, time) = match text.split_once([' ', 'T']) {
        Some((date, time)) => (Date::parse(date, format_description!("[year]-[month]-[day]")).ok()?, time),
        None => (time::OffsetDateTime::from_unix_timestamp(now as i64).ok()?.to_offset(offset_at(now)).date(), text),
    };
    let time = Time::parse(time, format_description!("[hour]:[minute]:[second]"))
        .or_else(|_| Time::parse(time, format_description!("[hour]:[minute]")))
        .ok()?;
    let with_offset = |offset| u64::try_from(PrimitiveDateTime::new(date, time).assume_offset(offset).unix_timestamp());
    let roughly = with_offset(UtcOffset::UTC).ok()?;
    let mut offsets = vec![offset_at(roughly.saturating_sub(DAY)), offset_at((roughly + DAY).min(u32::MAX.into()))];
    offsets.dedup();
    let if_valid = |offset| with_offset(offset).ok().filter(|second| offset_at(*second) == offset);
    Some(offsets.into_iter().filter_map(if_valid).collect())
}

#[cfg(test)]
mod tests {
    use time::macros::offset;

    use super::*;

    #[test]
    fn times_without_a_zone_are_local() {
        // 2026-12-23T12:03:07Z. The zone is an hour ahead of UTC, and was two hours ahead in summer.
        const NOW: u64 = 1_798_027_387;
        let offset_at = |second| if second > NOW - 5_000_000 { offset!(+1) } else { offset!(+2) };
        let parse = |text| parse(text, NOW, offset_at).map(|seconds| seconds[0]);
        for text in [
            "2026-12-23T12:03:07Z",
            "2026-12-23 12:03:07Z",
            "2026-12-23T14:03:07.9+02:00",
            "2026-12-23 13:03:07",
            "13:03:07",
            "@1798027387",
            "0s ago",
            "0 min ago",
            "2026-12-23 12:03:07 UTC",
        ] {
            assert_eq!(parse(text), Some(NOW), "{text}");
        }
        assert_eq!((parse("10m ago"), parse("13:03")), (Some(NOW - 600), Some(NOW - 7)));
        let texts = ["2026-12-23T12:03:07Z", "@5", "2026-12-23 12:03:07", "1m ago", ""];
        assert_eq!(texts.map(is_same_everywhere), [true, true, false, false, false]);
        assert_eq!(parse("2026-07-01 12:00:00").map(format_second).as_deref(), Some("2026-07-01T10:00:00Z"));
        for text in ["", "yesterday", "25:00:00", "2026-13-01 00:00:00", "1969-01-01T00:00:00Z", "10 ago", "99999d ago"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
