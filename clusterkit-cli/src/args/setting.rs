//! The argument of `clusterkit config`.

use clusterkit_base::input;
use clusterkit_core::config::AckMode;
use clusterkit_http::api::v1::ConfigChangeDocument;
use serde_json::{Map, Value};

/// Parses `NAME=VALUE`. The name may also be written as its variable or its flag.
pub(crate) fn setting(text: &str) -> Result<(String, Value), String> {
    let (name, value) = input::clean(text)
        .split_once('=')
        .ok_or("write a setting like `replication_factor=3`")?;
    let name = input::clean(name).to_ascii_lowercase().replace('-', "_");
    let name = name.trim_start_matches("clusterkit_");
    let changeable = serde_json::json!(ConfigChangeDocument::default());
    let names = Vec::from_iter(
        changeable
            .as_object()
            .into_iter()
            .flat_map(Map::keys)
            .map(String::as_str)
            .chain([
                "ack",
                "primary_zones",
                "bypass_slow_nodes",
                "move_bytes_per_second",
            ]),
    );
    if !names.contains(&name) {
        return Err(format!(
            "the settings that can be changed are {}",
            names.join(", ")
        ));
    }
    let value = match name {
        "ack" => value
            .parse::<AckMode>()
            .map_err(|error| error.to_string())?
            .as_str()
            .into(),
        "primary_zones" => input::list(value)
            .and_then(|zones| {
                zones
                    .into_iter()
                    .map(input::value)
                    .collect::<Result<Value, _>>()
            })
            .map_err(|limit| format!("{name} must be {limit}"))?,
        "bypass_slow_nodes" => input::switch(value)
            .map_err(|limit| format!("{name} must be {limit}"))?
            .into(),
        "move_bytes_per_second" => input::bytes::<u64>(
            input::clean(value)
                .to_ascii_lowercase()
                .trim_end_matches("/s"),
        )
        .map_err(|limit| format!("{name} must be {limit}"))?
        .into(),
        _ => number(name, value)?.into(),
    };
    Ok((name.to_owned(), value))
}

fn number(name: &str, value: &str) -> Result<u64, String> {
    Ok(match input::clean(value).parse() {
        Ok(number) => number,
        Err(_) if name.ends_with("_ms") => {
            let duration =
                input::duration(value).map_err(|limit| format!("{name} must be {limit}"))?;
            u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
        }
        Err(_) => {
            return Err(format!(
                "{name} must be a whole number from 0 to {}",
                u32::MAX
            ));
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_may_be_written_as_its_variable_or_its_flag() {
        for text in [
            "replication_factor=3",
            " Replication-Factor = 3 ",
            "CLUSTERKIT_REPLICATION_FACTOR=3",
        ] {
            assert_eq!(
                setting(text),
                Ok((String::from("replication_factor"), 3.into()))
            );
        }
        assert!(setting("partitions=3").unwrap_err().contains("min_in_sync"));
        assert_eq!(setting("CLUSTERKIT_ACK= Quorum").unwrap().1, "quorum");
        assert_eq!(setting("bypass-slow-nodes=Off").unwrap().1, false);
        assert_eq!(
            setting("move-bytes-per-second=0.02 GB/S").unwrap().1,
            20_000_000
        );
        assert!(setting("ack=2").unwrap_err().contains("all or quorum"));
        assert_eq!(
            setting("primary-zones=a, b").unwrap().1,
            Value::from(["a", "b"])
        );
        assert_eq!(
            setting("primary_zones=").unwrap().1,
            Value::Array(Vec::new())
        );
        assert!(
            setting("primary_zones=[a, b]")
                .unwrap_err()
                .contains("brackets")
        );
        assert!(
            setting("primary_zones=a,“b”")
                .unwrap_err()
                .contains("curly quotes")
        );
        assert_eq!(setting("repair_delay_ms=5m").unwrap().1, 300_000);
        assert!(
            setting("min_in_sync=5m")
                .unwrap_err()
                .contains("min_in_sync")
        );
    }
}
