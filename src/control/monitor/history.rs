//! The history of a member's load: the last hour in periods of 10 seconds, and the last day in periods of 2 minutes.
//!
//! This module knows neither the time nor the disk. The actor `monitor` adds the points, and saves them in a file of
//! fixed size: a header, then one record for each period.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut};

/// Length of a period of [`History::hour`] in seconds.
pub(crate) const HOUR_INTERVAL: i64 = 10;
const HOUR_LEN: usize = 360;
/// Length of a period of [`History::day`] in seconds.
const DAY_INTERVAL: i64 = 120;
const DAY_LEN: usize = 720;

/// Begins the file. It contains the version of the format.
pub const HEADER: &[u8; 16] = b"actd history 01\n";
/// Size of the record of one period: 64 bytes.
pub(crate) const RECORD_LEN: usize = 8 + 6 * 8 + 4 + CHECKSUM_LEN;
const CHECKSUM_LEN: usize = 4;
/// Size of the file: 68 KiB.
pub(crate) const FILE_LEN: usize = HEADER.len() + (HOUR_LEN + DAY_LEN) * RECORD_LEN;

/// The number of a record in the file, and its content.
pub type Record = (usize, Vec<u8>);

/// The load in one period.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Point {
    pub requests_per_second: f64,
    /// `None` for the time before the start: the file has no room for it, and release 0.1.0 must be able to read the
    /// file.
    pub failed_per_second: Option<f64>,
    /// 99 % of the writes took at most this time. `None` if there were no writes.
    pub write_p99_seconds: Option<f64>,
    /// 99 % of the reads took at most this time. `None` if there were no reads.
    pub read_p99_seconds: Option<f64>,
    pub store_bytes: u64,
    /// Physical memory of the process.
    pub memory_bytes: u64,
    /// The ID of the leader at the end of the period. 0 if there was none.
    pub leader: u64,
    /// How often the leader has changed.
    pub leader_changes: u32,
}

impl Point {
    /// Summarizes the points of a longer period. Returns `None` if there are none.
    fn merge(points: &[&Point]) -> Option<Point> {
        let last = *points.last()?;
        let longest = |time: fn(&Point) -> Option<f64>| points.iter().filter_map(|point| time(point)).reduce(f64::max);
        let failures = Vec::from_iter(points.iter().filter_map(|point| point.failed_per_second));
        Some(Point {
            failed_per_second: (!failures.is_empty()).then(|| failures.iter().sum::<f64>() / failures.len() as f64),
            requests_per_second: points.iter().map(|point| point.requests_per_second).sum::<f64>()
                / points.len() as f64,
            write_p99_seconds: longest(|point| point.write_p99_seconds),
            read_p99_seconds: longest(|point| point.read_p99_seconds),
            store_bytes: last.store_bytes,
            memory_bytes: last.memory_bytes,
            leader: last.leader,
            leader_changes: points.iter().map(|point| point.leader_changes).sum(),
        })
    }

    /// Encodes the point of the period that begins at `start`. All records have the same size.
    fn encode(&self, start: i64) -> Vec<u8> {
        let mut record = Vec::with_capacity(RECORD_LEN);
        record.put_i64_le(start);
        record.put_f64_le(self.requests_per_second);
        record.put_f64_le(self.write_p99_seconds.unwrap_or(f64::NAN));
        record.put_f64_le(self.read_p99_seconds.unwrap_or(f64::NAN));
        record.put_u64_le(self.store_bytes);
        record.put_u64_le(self.memory_bytes);
        record.put_u64_le(self.leader);
        record.put_u32_le(self.leader_changes);
        record.put_u32_le(crc32c::crc32c(&record));
        record
    }

    /// Returns the point and the start of its period, or `None` if the record is empty or damaged.
    fn decode(record: &[u8]) -> Option<(i64, Point)> {
        let (mut fields, mut checksum) = record.split_at_checked(RECORD_LEN - CHECKSUM_LEN)?;
        if checksum.len() != CHECKSUM_LEN || checksum.get_u32_le() != crc32c::crc32c(fields) {
            return None;
        }
        let start = fields.get_i64_le();
        let point = Point {
            requests_per_second: fields.get_f64_le(),
            failed_per_second: None,
            write_p99_seconds: Some(fields.get_f64_le()).filter(|time| !time.is_nan()),
            read_p99_seconds: Some(fields.get_f64_le()).filter(|time| !time.is_nan()),
            store_bytes: fields.get_u64_le(),
            memory_bytes: fields.get_u64_le(),
            leader: fields.get_u64_le(),
            leader_changes: fields.get_u32_le(),
        };
        Some((start, point))
    }
}

/// The points of the last periods. Times are in Unix seconds.
#[derive(Clone, Debug)]
pub struct Series {
    /// Length of a period in seconds.
    pub interval: i64,
    /// Start of the newest period.
    newest: i64,
    /// A ring: each period has a fixed place, where it replaces an older one. The numbers are the starts of the
    /// periods.
    ring: Vec<Option<(i64, Point)>>,
}

impl Series {
    fn new(interval: i64, len: usize, newest: i64) -> Self {
        Self { interval, newest: newest - newest.rem_euclid(interval), ring: vec![None; len] }
    }

    fn index(&self, start: i64) -> usize {
        start.div_euclid(self.interval).rem_euclid(self.ring.len() as i64) as usize
    }

    fn get(&self, start: i64) -> Option<&Point> {
        self.ring[self.index(start)].as_ref().filter(|(found, _)| *found == start).map(|(_, point)| point)
    }

    /// Adds the point of the newest period, and returns its place in the ring.
    fn add(&mut self, start: i64, point: Point) -> usize {
        let index = self.index(start);
        self.ring[index] = Some((start, point));
        self.newest = start;
        index
    }

    /// Returns the start of the oldest period.
    pub fn start(&self) -> i64 {
        self.newest - (self.ring.len() as i64 - 1) * self.interval
    }

    /// Returns the points of all periods, the oldest first. `None` if the server was not running.
    pub fn points(&self) -> Vec<Option<&Point>> {
        (0..self.ring.len() as i64).map(|n| self.get(self.start() + n * self.interval)).collect()
    }
}

/// The points of the last hour and the last day.
#[derive(Clone, Debug)]
pub struct History {
    pub hour: Series,
    pub day: Series,
    /// Numbers of the records that differ from those in the file.
    unsaved: BTreeSet<usize>,
}

impl Default for History {
    fn default() -> Self {
        Self::new(0)
    }
}

impl History {
    /// Creates an empty history. `now` is the current time in Unix seconds.
    pub fn new(now: i64) -> Self {
        // The current period is not complete yet.
        let newest = now - HOUR_INTERVAL;
        Self {
            hour: Series::new(HOUR_INTERVAL, HOUR_LEN, newest),
            day: Series::new(DAY_INTERVAL, DAY_LEN, newest),
            unsaved: BTreeSet::new(),
        }
    }

    /// Reads the content of a file, without its damaged records. Returns `None` if the file has an unknown format.
    pub fn decode(file: &[u8], now: i64) -> Option<Self> {
        let records = file.strip_prefix(HEADER).filter(|_| file.len() == FILE_LEN)?;
        let mut history = Self::new(now);
        let places = history.hour.ring.iter_mut().chain(&mut history.day.ring);
        for (place, record) in places.zip(records.chunks(RECORD_LEN)) {
            *place = Point::decode(record);
        }
        Some(history)
    }

    /// Adds the point of the period of 10 seconds that begins at `start`.
    pub fn add(&mut self, start: i64, point: Point) {
        self.unsaved.insert(self.hour.add(start, point));
        let day_start = start - start.rem_euclid(DAY_INTERVAL);
        let starts = (day_start..day_start + DAY_INTERVAL).step_by(HOUR_INTERVAL as usize);
        let points: Vec<&Point> = starts.filter_map(|start| self.hour.get(start)).collect();
        if let Some(merged) = Point::merge(&points) {
            self.unsaved.insert(HOUR_LEN + self.day.add(day_start, merged));
        }
    }

    /// Returns the records that must be written to the file.
    pub(crate) fn unsaved(&self) -> Vec<Record> {
        self.unsaved.iter().filter_map(|number| self.record(*number)).collect()
    }

    /// Notes that `records` are in the file. Those that have changed in the meantime stay unsaved.
    pub(crate) fn mark_saved(&mut self, records: &[Record]) {
        for saved in records {
            if self.record(saved.0).as_ref() == Some(saved) {
                self.unsaved.remove(&saved.0);
            }
        }
    }

    fn record(&self, number: usize) -> Option<Record> {
        let (start, point) = self.hour.ring.iter().chain(&self.day.ring).nth(number)?.as_ref()?;
        Some((number, point.encode(*start)))
    }
}

/// Returns the position of a record in the file.
pub(crate) fn record_offset(number: usize) -> u64 {
    (HEADER.len() + number * RECORD_LEN) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time at which a period of 2 minutes begins.
    const START: i64 = 1_800_000_000;

    fn point(requests_per_second: f64) -> Point {
        Point { requests_per_second, ..Point::default() }
    }

    fn rates(series: &Series) -> Vec<Option<f64>> {
        series.points().iter().map(|point| point.map(|point| point.requests_per_second)).collect()
    }

    /// Writes all unsaved records to `file`.
    fn save(history: &mut History, file: &mut [u8]) {
        let records = history.unsaved();
        history.mark_saved(&records);
        for (number, record) in records {
            file[record_offset(number) as usize..][..RECORD_LEN].copy_from_slice(&record);
        }
    }

    fn empty_file() -> Vec<u8> {
        let mut file = HEADER.to_vec();
        file.resize(FILE_LEN, 0);
        file
    }

    #[test]
    fn a_day_contains_the_worst_of_each_two_minutes() {
        let mut history = History::new(START);
        let busy = Point {
            requests_per_second: 10.0,
            failed_per_second: Some(4.0),
            write_p99_seconds: Some(0.5),
            read_p99_seconds: None,
            store_bytes: 7,
            memory_bytes: 70,
            leader: 1,
            leader_changes: 2,
        };
        let quiet = Point {
            requests_per_second: 2.0,
            failed_per_second: Some(0.0),
            write_p99_seconds: Some(0.1),
            store_bytes: 5,
            memory_bytes: 50,
            leader: 3,
            leader_changes: 1,
            ..busy.clone()
        };
        history.add(START, busy.clone());
        history.add(START + 110, quiet.clone());
        let merged = Point {
            requests_per_second: 6.0,
            failed_per_second: Some(2.0),
            store_bytes: 5,
            memory_bytes: 50,
            leader: 3,
            leader_changes: 3,
            ..busy.clone()
        };
        assert_eq!(history.day.points().last(), Some(&Some(&merged)));
        history.add(START + 120, quiet.clone());
        assert_eq!(history.day.points()[DAY_LEN - 2..], [Some(&merged), Some(&quiet)]);
    }

    #[test]
    fn periods_without_a_running_server_are_gaps() {
        let mut history = History::new(START);
        assert_eq!((history.hour.start(), history.hour.points().len()), (START - 3600, HOUR_LEN));
        assert!(history.hour.points().iter().all(Option::is_none));
        history.add(START, point(1.0));
        history.add(START + 30, point(2.0));
        assert_eq!(rates(&history.hour)[HOUR_LEN - 5..], [None, Some(1.0), None, None, Some(2.0)]);
        // More than an hour later, the ring still contains the old points, but they are not returned.
        history.add(START + 4000, point(3.0));
        assert_eq!(rates(&history.hour).iter().flatten().collect::<Vec<_>>(), [&3.0]);
        assert_eq!(rates(&history.day).iter().flatten().collect::<Vec<_>>(), [&1.5, &3.0]);
        // The clock was set back.
        history.add(START + 40, point(4.0));
        assert_eq!(rates(&history.hour)[HOUR_LEN - 2..], [Some(2.0), Some(4.0)]);
    }

    #[test]
    fn new_points_replace_the_oldest() {
        let mut history = History::new(START);
        for n in 0..10_000 {
            history.add(START + n * HOUR_INTERVAL, point(n as f64));
        }
        let expected: Vec<_> = (10_000 - HOUR_LEN..10_000).map(|n| Some(n as f64)).collect();
        assert_eq!(rates(&history.hour), expected);
        assert_eq!(history.hour.start(), START + (10_000 - HOUR_LEN as i64) * HOUR_INTERVAL);
        assert_eq!((history.day.start() - START) % DAY_INTERVAL, 0);
        let day = rates(&history.day);
        assert_eq!((day.len(), day[0], day[1]), (DAY_LEN, Some(1373.5), Some(1385.5)), "means of 12 points");
    }

    #[test]
    fn a_saved_history_is_read_again() {
        let (mut history, mut file) = (History::new(START), empty_file());
        let full = Point {
            requests_per_second: 1.5,
            failed_per_second: None,
            write_p99_seconds: Some(0.25),
            read_p99_seconds: None,
            store_bytes: u64::MAX,
            memory_bytes: 1 << 40,
            leader: 0x8e9e_05c5_2164_694d,
            leader_changes: 4,
        };
        history.add(START, full.clone());
        history.add(START + 10, Point { write_p99_seconds: None, ..full.clone() });
        save(&mut history, &mut file);
        assert!(history.unsaved().is_empty());
        history.add(START + 20, point(1.0));
        let unsaved = history.unsaved();
        assert_eq!(unsaved.len(), 2, "only changed records are written: one for the hour, and one for the day");
        let mut later = history.clone();
        later.add(START + 30, point(9.0));
        later.mark_saved(&unsaved);
        assert_eq!(later.unsaved().len(), 2, "the record for the day has changed while it was written");
        save(&mut history, &mut file);

        let read = History::decode(&file, START + 45).unwrap();
        assert_eq!(
            read.hour.points()[HOUR_LEN - 4..],
            [Some(&full), history.hour.get(START + 10), history.hour.get(START + 20), None]
        );
        assert_eq!(read.day.points().last(), history.day.points().last());
        assert!(History::decode(&file, START + 100_000).unwrap().day.points().iter().all(Option::is_none));
    }

    #[test]
    fn a_damaged_file_loses_only_the_damaged_points() {
        let (mut history, mut file) = (History::new(START), empty_file());
        (0..3).for_each(|n| history.add(START + n * 10, point(n as f64)));
        save(&mut history, &mut file);
        let damaged = history.hour.index(START + 10);
        file[record_offset(damaged) as usize + 9] ^= 1;
        let read = History::decode(&file, START + 30).unwrap();
        assert_eq!(rates(&read.hour)[HOUR_LEN - 3..], [Some(0.0), None, Some(2.0)]);
        assert_eq!(rates(&read.day).last(), Some(&Some(1.0)));

        // Files of another version or length are not used.
        assert!(History::decode(&file[..FILE_LEN - 1], START).is_none() && History::decode(&[], START).is_none());
        file[14] += 1;
        assert!(History::decode(&file, START).is_none());
        assert!(History::decode(&empty_file(), START).unwrap().hour.points().iter().all(Option::is_none));
    }
}
