//! Identifies the process whose cache is served. Each worker has its own cache, so without this one worker's figures
//! could be taken for the total.

use std::path::Path;

use serde::Serialize;

/// A program's name is cut to this many characters.
const NAME_CHARACTERS_MAX: usize = 60;

/// A process's id and program.
#[derive(Serialize)]
pub(super) struct Process {
    /// The process id.
    id: u32,
    /// What it runs, as "python app.py"; empty if the system does not tell.
    program: String,
}

impl Process {
    /// The current process.
    pub(super) fn current() -> Self {
        let arguments: Vec<_> = std::env::args_os()
            .take(3)
            .map(|word| word.to_string_lossy().into_owned())
            .collect();
        Self {
            id: std::process::id(),
            program: program(&arguments),
        }
    }
}

/// The interpreter and its script or module, without folders and arguments.
fn program(arguments: &[String]) -> String {
    let command = match arguments {
        [program, option, module, ..] if option == "-m" => format!("{} -m {module}", base_name(program)),
        // The argument of an option may be anything, including a whole program.
        [program, script, ..] if !script.starts_with('-') => format!("{} {}", base_name(program), base_name(script)),
        [program, ..] => base_name(program).to_owned(),
        [] => String::new(),
    };
    command.chars().take(NAME_CHARACTERS_MAX).collect()
}

fn base_name(path: &str) -> &str {
    Path::new(path)
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_named_without_folders_and_arguments() {
        let check = |arguments: &[&str], expected: &str| {
            let arguments: Vec<_> = arguments.iter().map(|&word| word.to_owned()).collect();
            assert_eq!(program(&arguments), expected);
        };
        check(
            &["/usr/bin/python3", "/srv/shop/app.py", "--password"],
            "python3 app.py",
        );
        check(&["/usr/bin/python3", "-m", "celery"], "python3 -m celery");
        check(&["/usr/bin/python3", "-c", "secret()"], "python3");
        check(&["python"], "python");
        check(&[], "");
        assert_eq!(program(&["x".repeat(1000)]).len(), NAME_CHARACTERS_MAX);
    }
}
