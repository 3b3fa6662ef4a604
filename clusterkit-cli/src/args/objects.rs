//! The subcommands of `objects`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use clusterkit_base::input;

#[derive(Debug, Subcommand)]
pub(crate) enum ObjectsCommand {
    /// List the objects with their alarms.
    List {
        /// Only objects whose key has this prefix.
        #[arg(default_value = "")]
        prefix: String,
        /// Only objects whose alarm is failing or parked.
        #[arg(long)]
        failing: bool,
    },
    /// Write a value to standard output, and its version to standard error.
    Get(ObjectArgs),
    /// Set a value. The alarm stays.
    Set {
        #[command(flatten)]
        object: ObjectArgs,
        /// The value. Without it and without `--file`, the value is read from standard input.
        value: Option<String>,
        /// Read the value from this file.
        #[arg(long, conflicts_with = "value", value_parser = input::path)]
        file: Option<PathBuf>,
        /// Accept a value that is not JSON. The Python helper cannot open such an object.
        #[arg(long)]
        raw: bool,
        /// Only if the object still has this version.
        #[arg(long, value_name = "VERSION")]
        if_version: Option<String>,
    },
    /// Delete an object with its alarm.
    Delete {
        #[command(flatten)]
        object: ObjectArgs,
        /// Only if the object still has this version.
        #[arg(long, value_name = "VERSION")]
        if_version: Option<String>,
    },
    /// Call the hook of a failing or parked alarm again now.
    Retry(ObjectArgs),
    /// Remove the alarm of an object, and keep its value.
    Cancel(ObjectArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ObjectArgs {
    /// The key of the object.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) key: String,
    /// Its name, if the key has several objects.
    #[arg(long, default_value = "")]
    pub(crate) name: String,
}
