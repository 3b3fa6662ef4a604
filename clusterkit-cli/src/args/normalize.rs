//! Applies `clusterkit_base::input` to the arguments and variables of the command.

use std::ffi::OsStr;

use clap::builder::{PossibleValue, TypedValueParser};
use clap::{Arg, Command};
use clusterkit_base::input;

use crate::output::tell;

/// Parses a keyword or a number with `P`, ignoring case and surrounding white space and quotes.
#[derive(Clone)]
pub(crate) struct Lenient<P>(pub(crate) P);

impl<P: TypedValueParser> TypedValueParser for Lenient<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<P::Value, clap::Error> {
        let value = input::clean(&value.to_string_lossy()).to_ascii_lowercase();
        self.0.parse_ref(command, arg, value.as_ref())
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

/// Returns the parser of one of `names`.
pub(crate) fn keyword<const N: usize>(
    names: [&'static str; N],
) -> impl TypedValueParser<Value = String> {
    Lenient(clap::builder::PossibleValuesParser::new(names))
}

/// Returns the parser of a name, such as a zone.
pub(crate) fn name() -> impl TypedValueParser<Value = String> {
    clap::builder::StringValueParser::new().try_map(|text| {
        let name = input::value(&text).map_err(|limit| format!("must be {limit}"));
        name.map(str::to_owned)
    })
}

/// Returns the parser of a node id. It keeps quotes, because they may be part of the id. The node
/// decides whether they are.
pub(crate) fn node_id() -> impl TypedValueParser<Value = String> {
    clap::builder::StringValueParser::new().map(|text| text.trim().to_owned())
}

/// Returns `command` without the environment variables that are treated as unset.
pub(crate) fn without_unset_variables(command: Command) -> Command {
    let is_set =
        |name: &OsStr| std::env::var_os(name).is_none_or(|value| input::is_set(name, &value));
    command
        .mut_args(|arg| {
            if arg.get_env().is_none_or(is_set) {
                arg
            } else {
                arg.env(None)
            }
        })
        .mut_subcommands(without_unset_variables)
}

/// Warns about likely misspellings of the variables of `command`. Other unknown variables may be
/// meant for a node.
pub(crate) fn warn_of_misspelt_variables(command: &Command) {
    let known = command
        .get_arguments()
        .filter_map(|arg| arg.get_env()?.to_str());
    for known in known {
        for (name, _) in std::env::vars_os() {
            let name = name.to_string_lossy();
            if name != known && strsim::damerau_levenshtein(&name.to_ascii_uppercase(), known) <= 2
            {
                let name = input::escaped(&name);
                tell(format_args!(
                    "warning: ignoring the unknown variable {name}: did you mean {known}?"
                ));
            }
        }
    }
}
