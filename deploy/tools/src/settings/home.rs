//! Expands `~` at the start of every path on the command line, in the environment and in the config file.

use std::any::TypeId;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use magnetar_common::telemetry;

/// Makes every flag of `command` that takes a path expand `~` to `home`.
pub fn expanding(command: clap::Command, home: Option<&Path>) -> clap::Command {
    let expand_in = |arg: clap::Arg| {
        if arg.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
            return arg;
        }
        let home = home.map(Path::to_owned);
        arg.value_parser(
            PathBufValueParser::new().try_map(move |path| expand(path, home.as_deref(), Path::exists)),
        )
    };
    command.mut_args(expand_in).mut_subcommands(|command| expanding(command, home))
}

pub(super) fn expand(
    path: PathBuf,
    home: Option<&Path>,
    exists: impl Fn(&Path) -> bool,
) -> Result<PathBuf, &'static str> {
    let Ok(rest) = path.strip_prefix("~") else { return Ok(path) };
    // Earlier releases took the path literally, and their data must still be found.
    if exists(&path) {
        telemetry::warn_early(format!(
            "using ./{0} in the working directory, because it exists; to use the home directory, stop the server and \
             move it to {0}",
            path.display()
        ));
        return Ok(path);
    }
    home.map(|home| home.join(rest)).ok_or("the path begins with ~, but HOME is not set; give the full path")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tilde_means_the_home_directory_unless_an_earlier_release_has_created_the_literal_path() {
        let expanded =
            |path: &str, exists| expand(path.into(), Some(Path::new("/home/a")), |_| exists).unwrap();
        assert_eq!(expanded("~/x", false), Path::new("/home/a/x"));
        assert_eq!(expanded("~", false), Path::new("/home/a"));
        assert_eq!(expanded("~/x", true), Path::new("~/x"));
        for other in ["./~/x", "~x", "x/~", "/~"] {
            assert_eq!(expanded(other, false), Path::new(other));
        }
        assert!(expand("~/x".into(), None, |_| false).is_err());
    }
}
