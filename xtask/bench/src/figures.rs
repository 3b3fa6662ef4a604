//! Percentiles, medians and ratios, and the tables of the subcommands. `row` has the table of the
//! report.

use std::time::Duration;

use serde_json::{Value, json};
use xtask::times::percentile;
use xtask::ui;

use super::row::number;

/// Returns the median of `values`. For an even count, it is the upper of the two middle values.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

/// Returns the ratio of `values` to `baseline` in each round, sorted. The speed of the machine
/// changes least within one round.
pub(crate) fn ratios(values: &[f64], baseline: &[f64]) -> Vec<f64> {
    let mut ratios = Vec::from_iter(values.iter().zip(baseline).map(|(own, base)| own / base));
    ratios.sort_unstable_by(f64::total_cmp);
    ratios
}

/// Returns a [`percentile`] in milliseconds.
pub(crate) fn millis(times: &[Duration], percent: usize) -> Value {
    // The clock of this process is not more precise than a tenth of a millisecond.
    json!(percentile(times, percent).map(|time| (time.as_secs_f64() * 10_000.0).round() / 10.0))
}

/// Prints the JSON objects `rows` as a table. `fields` names its columns, separated by spaces.
pub(crate) fn print_table<'a>(fields: &str, rows: impl IntoIterator<Item = &'a Value>) {
    let header = fields.split(' ').map(|field| field.replace('_', " "));
    let mut lines = vec![header.collect()];
    for row in rows {
        lines.push(fields.split(' ').map(|field| cell(&row[field])).collect());
    }
    print!("{}", ui::table(&lines));
}

fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(values) => Vec::from_iter(values.iter().map(cell)).join(", "),
        _ => value.as_f64().map_or_else(|| String::from("-"), number),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_measured_values() {
        let ms = Duration::from_millis;
        let times: Vec<Duration> = (1..=50).rev().map(ms).collect();
        assert_eq!(percentile(&times, 50), Some(ms(25)));
        assert_eq!(percentile(&times, 99), Some(ms(50)));
        assert_eq!(percentile(&times, 0), Some(ms(1)));
        assert_eq!(percentile(&times[..1], 99), Some(ms(50)));
        assert_eq!(percentile(&[], 50), None);
    }
}
