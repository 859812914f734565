//! Builds the tree of a template from its tokens. Refuses unsupported and undefined names here, before any output is
//! written.

use crate::functions::{UNSUPPORTED, has_function};
use crate::lexer::{Token, TokenKind};
use crate::tree::{BranchKind, Command, Node, Operand, OperandKind, Pipeline};
use crate::{DEPTH_MAX, Dialect, TemplateError};

/// Keywords of Go that are not supported.
const KEYWORDS_UNSUPPORTED: [&str; 5] = ["block", "break", "continue", "define", "template"];

/// Parses the tokens of a whole template.
pub(super) fn parse(
    dialect: Dialect,
    source: &str,
    tokens: Vec<Token>,
) -> Result<Vec<Node>, TemplateError> {
    let mut parser = Parser {
        dialect,
        source,
        tokens,
        index: 0,
        at: 0,
        depth: 0,
        variables: Vec::new(),
    };

    let (nodes, stop) = parser.list()?;
    match stop {
        Terminator::End => Err(parser.error("unexpected {{end}}")),
        Terminator::Else | Terminator::ElseBranch(_) => Err(parser.error("unexpected {{else}}")),
        Terminator::Eof => Ok(nodes),
    }
}

/// The reason for the end of a list of nodes. Its keyword has already been consumed.
enum Terminator {
    Eof,
    End,
    Else,
    /// `{{else if` or similar; the pipeline has not been consumed.
    ElseBranch(BranchKind),
}

struct Parser<'a> {
    dialect: Dialect,
    source: &'a str,
    tokens: Vec<Token>,
    /// Index of the next token.
    index: usize,
    /// Offset at which the last token ended.
    at: usize,
    depth: usize,
    /// Names of the declared variables, the innermost last.
    variables: Vec<String>,
}

impl Parser<'_> {
    fn error(&self, reason: impl std::fmt::Display) -> TemplateError {
        TemplateError::parse(self.source, self.at, reason)
    }

    /// Returns the kind of the token that is `ahead` places after the next one.
    fn peek(&self, ahead: usize) -> Option<&TokenKind> {
        self.tokens.get(self.index + ahead).map(|token| &token.kind)
    }

    fn next(&mut self) -> Option<Token> {
        let token = self.tokens.get(self.index).cloned();
        self.index += 1;
        self.at = token.as_ref().map_or(self.source.len(), |token| token.end);
        token
    }

    fn next_if(&mut self, wanted: &TokenKind) -> bool {
        let found = self.peek(0) == Some(wanted);
        if found {
            self.next();
        }
        found
    }

    fn peek_word(&self) -> Option<String> {
        match self.peek(0) {
            Some(TokenKind::Word(word)) => Some(word.clone()),
            _ => None,
        }
    }

    /// Enters a block or parenthesis. Fails if the nesting is too deep.
    fn descend(&mut self) -> Result<(), TemplateError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.error(format!("nesting deeper than {DEPTH_MAX} is not supported")));
        }
        Ok(())
    }

    /// Parses nodes up to the next `{{end}}` or `{{else}}`, or the end of the template.
    fn list(&mut self) -> Result<(Vec<Node>, Terminator), TemplateError> {
        let mut nodes = Vec::new();
        while let Some(token) = self.next() {
            // Outside of actions, the only tokens are text and opening delimiters.
            if let TokenKind::Text(text) = token.kind {
                nodes.push(Node::Text(text));
                continue;
            }

            let word = self.peek_word().unwrap_or_default();
            if KEYWORDS_UNSUPPORTED.contains(&word.as_str()) {
                return Err(self.error(format!("{{{{{word}}}}} is not supported")));
            }

            if let Some(kind) = BranchKind::from_keyword(&word) {
                self.next();
                nodes.push(self.branch(kind)?);
            } else if word == "end" {
                self.next();
                self.close("end")?;
                return Ok((nodes, Terminator::End));
            } else if word == "else" {
                self.next();
                return Ok((nodes, self.else_clause()?));
            } else {
                let pipeline = self.pipeline("command")?;
                self.close("command")?;
                nodes.push(Node::Output(pipeline));
            }
        }
        Ok((nodes, Terminator::Eof))
    }

    /// Parses what follows the keyword `else`.
    fn else_clause(&mut self) -> Result<Terminator, TemplateError> {
        if let Some(word) = self.peek_word()
            && let Some(kind) = BranchKind::from_keyword(&word)
        {
            self.next();
            return Ok(Terminator::ElseBranch(kind));
        }

        self.close("else")?;
        Ok(Terminator::Else)
    }

    /// Consumes the closing delimiter of an action.
    fn close(&mut self, context: &str) -> Result<(), TemplateError> {
        match self.next() {
            Some(token) if token.kind == TokenKind::Close => Ok(()),
            Some(token) => Err(self.error(format!(
                "unexpected {:?} in {context}",
                self.text_of(&token)
            ))),
            None => Err(self.error("unclosed action")),
        }
    }

    fn text_of(&self, token: &Token) -> &str {
        &self.source[token.start..token.end]
    }

    /// Parses a block after its keyword, up to its end.
    fn branch(&mut self, kind: BranchKind) -> Result<Node, TemplateError> {
        self.descend()?;

        let outer = self.variables.len();
        let context = match kind {
            BranchKind::If => "if",
            BranchKind::With => "with",
            BranchKind::Range => "range",
        };
        let pipeline = self.pipeline(context)?;
        self.close(context)?;
        if pipeline.variables.len() > 1 && kind != BranchKind::Range {
            return Err(self.error(format!("too many declarations in {context}")));
        }

        let (body, stop) = self.list()?;
        let otherwise = match stop {
            Terminator::End => Vec::new(),
            Terminator::ElseBranch(BranchKind::Range) => {
                return Err(self.error("unexpected \"range\" in else"));
            }
            Terminator::ElseBranch(kind) => vec![self.branch(kind)?],
            Terminator::Else => match self.list()? {
                (nodes, Terminator::End) => nodes,
                (_, Terminator::Else | Terminator::ElseBranch(_)) => {
                    return Err(self.error("expected end; found {{else}}"));
                }
                (_, Terminator::Eof) => return Err(self.error("unexpected EOF")),
            },
            Terminator::Eof => return Err(self.error("unexpected EOF")),
        };

        self.variables.truncate(outer);
        self.depth -= 1;
        Ok(Node::Branch {
            kind,
            pipeline,
            body,
            otherwise,
        })
    }

    fn pipeline(&mut self, context: &str) -> Result<Pipeline, TemplateError> {
        let (variables, assigns) = self.declaration(context)?;

        let mut commands = Vec::new();
        loop {
            let Some(first) = self.operand()? else {
                return Err(self.error(format!("missing value for {context}")));
            };
            if !commands.is_empty() && !matches!(first.kind, OperandKind::Function(_)) {
                let text = &self.source[first.start..first.end];
                return Err(self.error(format!("non executable command in pipeline: {text}")));
            }

            let mut command = Command {
                first,
                arguments: Vec::new(),
            };
            while let Some(argument) = self.operand()? {
                command.arguments.push(argument);
            }
            commands.push(command);
            if !self.next_if(&TokenKind::Pipe) {
                break;
            }
        }

        if !assigns {
            self.variables.extend(variables.iter().cloned());
        }
        Ok(Pipeline {
            variables,
            assigns,
            commands,
        })
    }

    /// Parses `$a :=`, `$a, $b :=` or `$a =`. Returns the names, if any, and true for an assignment.
    fn declaration(&mut self, context: &str) -> Result<(Vec<String>, bool), TemplateError> {
        let Some(first) = self.peek_variable(0) else {
            return Ok((Vec::new(), false));
        };
        let mut names = vec![first];
        if self.peek(1) == Some(&TokenKind::Comma) {
            match self.peek_variable(2) {
                Some(second) if context == "range" => names.push(second),
                Some(_) | None => return Err(self.error(format!("unexpected \",\" in {context}"))),
            }
        }

        // Each name is followed by one token: a comma or the operator.
        let token_count = names.len() * 2;
        let assigns = match self.peek(token_count - 1) {
            Some(TokenKind::Declare) => false,
            Some(TokenKind::Assign) => true,
            _ => return Ok((Vec::new(), false)),
        };
        for _ in 0..token_count {
            self.next();
        }

        if assigns && let Some(name) = names.iter().find(|name| !self.variables.contains(name)) {
            return Err(self.error(format!("undefined variable \"${name}\"")));
        }
        Ok((names, assigns))
    }

    /// Returns the name of the token at `ahead` if it is a named variable without a path.
    fn peek_variable(&self, ahead: usize) -> Option<String> {
        match self.peek(ahead) {
            Some(TokenKind::Variable(name, path)) if path.is_empty() && !name.is_empty() => {
                Some(name.clone())
            }
            _ => None,
        }
    }

    fn operand(&mut self) -> Result<Option<Operand>, TemplateError> {
        use TokenKind::{Field, LeftParen, Literal, Variable, Word};
        if !matches!(
            self.peek(0),
            Some(Field(_) | Variable(..) | Word(_) | Literal(_) | LeftParen)
        ) {
            return Ok(None);
        }

        let Some(token) = self.next() else {
            return Ok(None);
        };
        let start = token.start;
        let kind = match token.kind {
            TokenKind::Field(path) => OperandKind::Field(path),
            TokenKind::Literal(value) => OperandKind::Literal(value),
            TokenKind::Variable(name, path) => {
                if !name.is_empty() && !self.variables.contains(&name) {
                    return Err(self.error(format!("undefined variable \"${name}\"")));
                }
                OperandKind::Variable(name, path)
            }
            TokenKind::Word(name) if UNSUPPORTED.contains(&name.as_str()) => {
                return Err(self.error(format!("function {name:?} is not supported")));
            }
            TokenKind::Word(name) if has_function(self.dialect, &name) => {
                OperandKind::Function(name)
            }
            TokenKind::Word(name) => {
                return Err(self.error(format!("function {name:?} not defined")));
            }
            _ => self.nested()?,
        };

        Ok(Some(Operand {
            kind,
            start,
            end: self.at,
        }))
    }

    /// Parses a pipeline in parentheses, after the opening one, and the path that follows.
    fn nested(&mut self) -> Result<OperandKind, TemplateError> {
        self.descend()?;
        let pipeline = self.pipeline("parenthesized pipeline")?;
        if !self.next_if(&TokenKind::RightParen) {
            return Err(self.error("unclosed left paren"));
        }
        self.depth -= 1;

        let mut path = Vec::new();
        if let Some(Token {
            kind: TokenKind::Field(names),
            start,
            ..
        }) = self.tokens.get(self.index)
            && *start == self.at
        {
            path.clone_from(names);
            self.next();
        }
        Ok(OperandKind::Nested(Box::new(pipeline), path))
    }
}
