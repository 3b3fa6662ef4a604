//! [`NodeArgs`]: the options of a node as flags of an application that uses clap.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use clusterkit_core::config::ConfigError;

use super::Options;
use super::variables::{SWITCH, VARIABLES};

/// The options of a node as flags: `--node-id`, `--http-addr` and so on. What is not given as a
/// flag is read from the environment, as [`Options::from_env`] does. The manual's page "Options"
/// lists all of them.
///
/// # Examples
/// ```
/// use clap::Parser;
/// use clusterkit::options::NodeArgs;
///
/// #[derive(Parser)]
/// struct Args {
///     #[command(flatten)]
///     node: NodeArgs,
///     /// An option of the application.
///     #[arg(long, default_value_t = 10)]
///     workers: usize,
/// }
///
/// let args = Args::parse_from(["my-service", "--node-id", "node-1", "--http-addr", "127.0.0.1:8080", "--zone", "a"]);
/// let options = args.node.options()?; // add hooks and stores here
/// # Ok::<(), clusterkit::error::ConfigError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct NodeArgs {
    /// The given flags, by the names of their variables without prefix.
    given: BTreeMap<&'static str, String>,
}

impl NodeArgs {
    /// Returns the options.
    ///
    /// # Errors
    /// [`ConfigError`] naming the variable that is missing or cannot be read.
    pub fn options(&self) -> Result<Options, ConfigError> {
        self.options_with_unprefixed(&[])
    }

    /// Returns the options, and also reads the variables `names` without their prefix: with
    /// `"HASH"`, the variable `HASH` applies unless `CLUSTERKIT_HASH` or `--hash` is given.
    ///
    /// # Errors
    /// The same as [`options`](Self::options).
    pub fn options_with_unprefixed(&self, names: &[&str]) -> Result<Options, ConfigError> {
        let flag = |name: &str| self.given.get(name).cloned();
        Options::from_sources(flag, std::env::vars_os(), names)
    }
}

impl FromArgMatches for NodeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for variable in VARIABLES {
            if let Some(values) = matches.get_many::<String>(variable.short()) {
                let values: Vec<&str> = values.map(String::as_str).collect();
                self.given.insert(variable.short(), values.join(","));
            }
        }
        Ok(())
    }
}

impl Args for NodeArgs {
    fn augment_args(command: Command) -> Command {
        let flags = VARIABLES.iter().map(|variable| {
            let flag = Arg::new(variable.short())
                .long(variable.short().to_ascii_lowercase().replace('_', "-"))
                .value_name(variable.form)
                .help(format!("{} [env: {}]", variable.help, variable.name))
                .help_heading("Node")
                .action(ArgAction::Set);
            match variable.form {
                SWITCH => flag
                    .num_args(0..=1)
                    .require_equals(true)
                    .default_missing_value("true"),
                list if list.ends_with(",..") => flag.action(ArgAction::Append),
                _ => flag,
            }
        });
        command.args(flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_count_more_than_the_environment_and_switches_need_no_value() {
        let command = NodeArgs::augment_args(Command::new("x"));
        let given = [
            "x",
            "--node-id",
            "a",
            "--http-port",
            "7",
            "--secure",
            "--expect",
            "3",
        ];
        let matches = command.clone().try_get_matches_from(given).unwrap();
        let args = NodeArgs::from_arg_matches(&matches).unwrap();
        let options = args.options().unwrap();
        assert_eq!((options.id.as_str(), options.address.as_str()), ("a", ":7"));
        assert!(options.is_secure && options.expect == Some(3));
        let wrong = ["x", "--node-id", "a", "--http-port", "high"];
        let matches = command.try_get_matches_from(wrong).unwrap();
        let refused = NodeArgs::from_arg_matches(&matches).unwrap().options();
        let refused = refused.unwrap_err().to_string();
        assert!(refused.starts_with("HTTP_PORT is `high`"), "{refused}");
    }
}
