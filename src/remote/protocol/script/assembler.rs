//! Assembles the text of a Lua script from its file, a library of functions, and constants.
//!
//! A server runs a script's whole text on each call, so each definition costs time: about 1 % of a put. Therefore:
//!
//! * `$NAME` is replaced by the constant's value.
//! * A library function of one line, `local function f(a) return ... end`, is inlined. Its arguments are pasted into
//!   the expression, so each must be a variable, an element such as `ARGV[1]`, or a string.
//! * Any other library function is defined just before the first top-level statement that calls it, or not at all.
//!   If that is an `if` block without `else`, it is defined inside the block, and again for a later caller.
//! * Comments and indentation are dropped, because every new connection sends all scripts.
//!
//! This reads lines, not Lua's grammar: a comment has a line of its own, and only top-level statements are not
//! indented.

/// A library function.
struct Function {
    name: &'static str,
    /// Its definition, without comments.
    text: String,
}

impl Function {
    fn new(first_line: &'static str, text: String) -> Self {
        let signature = first_line.strip_prefix("local function ");
        let (name, _) = signature
            .and_then(|rest| rest.split_once('('))
            .expect("a library has only functions");
        Self { name, text }
    }

    /// The parameters and the returned expression, if the function has one line.
    fn one_line(&self) -> Option<(&str, &str)> {
        let line = self.text.strip_suffix(" end\n")?;
        line.split_once('(')?.1.split_once(") return ")
    }
}

/// The library and the constants that scripts may use.
pub(super) struct Assembler {
    functions: Vec<Function>,
    constants: Vec<(&'static str, String)>,
}

impl Assembler {
    /// The files of the library hold only `local function` statements.
    pub(super) fn new(library: &[&'static str], constants: Vec<(&'static str, String)>) -> Self {
        let definitions = library.iter().flat_map(|file| statements(file));
        let functions = definitions
            .map(|(first_line, text)| Function::new(first_line, text))
            .collect();
        Self { functions, constants }
    }

    /// The text to send to a server.
    pub(super) fn assemble(&self, source: &str) -> String {
        let mut script = String::new();
        let mut defined = Vec::new();
        for (_, statement) in statements(source) {
            if let Some((condition, body)) = split_if_block(&statement) {
                self.append(condition, &mut script, &mut defined);
                // What is defined inside the block is not visible after it.
                self.append(body, &mut script, &mut defined.clone());
            } else {
                self.append(&statement, &mut script, &mut defined);
            }
        }
        script
    }

    /// Appends a statement, after the functions that it calls and that are not `defined` yet.
    fn append(&self, statement: &str, script: &mut String, defined: &mut Vec<&'static str>) {
        let statement = self.expand(statement);
        for function in tokens(&statement).filter_map(|token| self.function(token)) {
            if !defined.contains(&function.name) {
                defined.push(function.name);
                self.append(&function.text, script, defined);
            }
        }
        script.push_str(&statement);
    }

    /// Replaces constants and the calls of one-line functions.
    fn expand(&self, mut code: &str) -> String {
        let mut expanded = String::new();
        while let Some(token) = tokens(code).next() {
            code = &code[token.len()..];

            if let Some(name) = token.strip_prefix('$') {
                let constant = self.constants.iter().find(|(known, _)| *known == name);
                let (_, value) = constant.unwrap_or_else(|| panic!("the constant {token} is not defined"));
                expanded.push_str(value);
            } else if let Some((parameters, expression)) = self.function(token).and_then(Function::one_line) {
                let call = code.strip_prefix('(').and_then(|rest| rest.split_once(')'));
                let (arguments, rest) = call.unwrap_or_else(|| panic!("{token} is inlined, so it can only be called"));
                expanded.push_str(&self.expand(&inline(expression, parameters, arguments)));
                code = rest;
            } else {
                expanded.push_str(token);
            }
        }
        expanded
    }

    fn function(&self, name: &str) -> Option<&Function> {
        self.functions.iter().find(|function| function.name == name)
    }
}

/// An expression with its parameters replaced by arguments.
fn inline(expression: &str, parameters: &str, arguments: &str) -> String {
    let is_plain = |argument: &str| argument.starts_with('\'') || !argument.contains(['(', ' ']);
    let has_right_count = arguments.split(", ").count() == parameters.split(", ").count();
    assert!(
        has_right_count && arguments.split(", ").all(is_plain),
        "cannot inline `{expression}` with the arguments `{arguments}`: assign them to locals first"
    );

    let argument = |token| {
        parameters
            .split(", ")
            .zip(arguments.split(", "))
            .find(|(name, _)| *name == token)
    };
    let pasted: String = tokens(expression)
        .map(|token| argument(token).map_or(token, |(_, value)| value))
        .collect();

    // Parentheses keep the precedence, but would drop all results of `unpack` except the first.
    if expression.starts_with("struct.unpack(") {
        pasted
    } else {
        format!("({pasted})")
    }
}

/// The top-level statements of a file: the first line of each, and its text without comments and indentation.
fn statements(file: &str) -> Vec<(&str, String)> {
    let is_code = |line: &&str| !line.is_empty() && !line.trim_start().starts_with("--");

    let mut statements: Vec<(&str, String)> = Vec::new();
    for line in file.lines().filter(is_code) {
        let continues = matches!(tokens(line).next(), Some("end" | "else" | "elseif")) || line.starts_with([' ', '}']);
        match statements.last_mut().filter(|_| continues) {
            Some((_, text)) => text.extend([line.trim_start(), "\n"]),
            None => statements.push((line, format!("{line}\n"))),
        }
    }
    statements
}

/// The first line and the rest of an `if` block that has no `else` or `elseif` at any depth.
fn split_if_block(statement: &str) -> Option<(&str, &str)> {
    let (condition, body) = statement.split_at(statement.find('\n')? + 1);
    let is_block = condition.starts_with("if ") && condition.ends_with(" then\n");
    let has_one_branch = !tokens(body).any(|token| matches!(token, "else" | "elseif"));
    (is_block && has_one_branch).then_some((condition, body))
}

/// Splits code into words and the text between them. A `$` starts a word.
fn tokens(mut code: &str) -> impl Iterator<Item = &str> {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$');
    std::iter::from_fn(move || {
        let in_word = is_word(code.bytes().next()?);
        let more = code
            .bytes()
            .skip(1)
            .take_while(|&byte| byte != b'$' && is_word(byte) == in_word)
            .count();

        let (token, rest) = code.split_at(1 + more);
        code = rest;
        Some(token)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBRARY: &str = "\
-- A comment.
local function size(text) return #text + $EXTRA end
local function words(text) return struct.unpack('>I4I4', text) end
local function inner(text)
  return size(text)
end
local function outer(text)
  -- Another comment.
  return inner(text)
end
";

    fn assemble(source: &str) -> String {
        Assembler::new(&[LIBRARY], vec![("EXTRA", "7".to_owned())]).assemble(source)
    }

    #[test]
    fn constants_and_one_line_functions_are_inlined() {
        assert_eq!(
            assemble("return 2 * size(ARGV[1]), 'I$EXTRA', resize"),
            "return 2 * (#ARGV[1] + 7), 'I7', resize\n"
        );
        assert_eq!(
            assemble("local high, low = words(held)"),
            "local high, low = struct.unpack('>I4I4', held)\n"
        );
    }

    #[test]
    fn functions_are_defined_once_before_the_first_statement_that_calls_them() {
        let script = assemble("local a = 1\nif a then\n  a = 2\nelse\n  outer(a)\nend\nreturn inner(a)");
        let inner = "local function inner(text)\nreturn (#text + 7)\nend\n";
        let outer = "local function outer(text)\nreturn inner(text)\nend\n";
        assert_eq!(
            script,
            format!("local a = 1\n{inner}{outer}if a then\na = 2\nelse\nouter(a)\nend\nreturn inner(a)\n")
        );
    }

    #[test]
    fn function_of_an_if_block_is_defined_inside_it_and_again_after_it() {
        let script = assemble("if a then\n  inner(a)\nend\nreturn inner(a)");
        let inner = "local function inner(text)\nreturn (#text + 7)\nend\n";
        assert_eq!(
            script,
            format!("if a then\n{inner}inner(a)\nend\n{inner}return inner(a)\n")
        );
    }

    #[test]
    #[should_panic(expected = "assign them to locals first")]
    fn a_call_is_not_pasted_as_an_argument() {
        assemble("return size(redis.call('TIME'))");
    }

    #[test]
    #[should_panic(expected = "$MISSING is not defined")]
    fn an_unknown_constant_is_rejected() {
        assemble("return $MISSING");
    }
}
