//! Finds the calls of a program in a line of the shell. It knows the syntax that the manual uses, in which operators
//! are followed by a blank.

/// Words that end a simple command.
const OPERATORS: [&str; 5] = ["|", "||", "&", "&&", ";"];

/// Words that may come before the name of a program, which they run.
const PREFIXES: [&str; 3] = ["do", "sh", "under-load.sh"];

/// Returns the words of each call of `program`, without redirections.
pub(crate) fn calls(line: &str, program: &str) -> Vec<Vec<String>> {
    let mut calls = Vec::new();
    let mut line = line.replace("; ", " ; ");
    while let Some((before, rest)) = line.split_once("$(")
        && let Some((inner, after)) = rest.split_once(')')
    {
        calls.extend(self::calls(inner, program));
        line = format!("{before}OUTPUT{after}");
    }

    let Some(words) = shlex::split(&line) else {
        assert!(
            !line.starts_with(&format!("{program} ")),
            "a quote is not closed in: {line}"
        );
        return calls;
    };
    for command in words.split(|word| OPERATORS.contains(&word.as_str())) {
        let call: Vec<String> = command
            .iter()
            .skip_while(|word| word.contains('=') || PREFIXES.contains(&word.as_str()))
            .take_while(|word| !is_redirection(word))
            .cloned()
            .collect();
        if call.first().is_some_and(|name| name == program) {
            calls.push(call);
        }
    }
    calls
}

fn is_redirection(word: &str) -> bool {
    ["<", ">", "2>"]
        .iter()
        .any(|operator| word.starts_with(operator))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_found_wherever_the_shell_would_make_them() {
        for (line, want) in [
            ("shoal ps 'a b'   # shoal rm", &["shoal,ps,a b"][..]),
            ("A=1 sh under-load.sh shoal ps > file", &["shoal,ps"]),
            ("echo x | shoal a - && shoal b", &["shoal,a,-", "shoal,b"]),
            ("shoal a $(shoal b -q)", &["shoal,b,-q", "shoal,a,OUTPUT"]),
            ("for i in 1 2; do shoal a 2>log & done", &["shoal,a"]),
            ("docker --context shoal ps", &[]),
        ] {
            let got: Vec<_> = calls(line, "shoal")
                .iter()
                .map(|words| words.join(","))
                .collect();
            assert_eq!(got, want, "{line}");
        }
    }
}
