//! Evaluates the tree of a template with the data and writes the output.

use std::borrow::Cow;

use serde_json::Value;

use crate::functions::{self, is_true};
use crate::tree::{BranchKind, Command, Node, Operand, OperandKind, Pipeline};
use crate::{Limits, MissingField, Mode, Template, TemplateError, format, line_of};

/// A value that is either part of the data or was computed.
type Item<'v> = Cow<'v, Value>;

/// The execution of a template.
pub(super) struct Evaluator<'v> {
    template: &'v Template,
    limits: Limits,
    root: &'v Value,
    mode: Mode<'v>,
    absent: MissingField<'v>,
    /// Variables in scope, the innermost last.
    variables: Vec<(&'v str, Item<'v>)>,
    output: String,
    steps: usize,
}

impl<'v> Evaluator<'v> {
    pub(super) fn new(
        template: &'v Template,
        root: &'v Value,
        mode: Mode<'v>,
        absent: MissingField<'v>,
    ) -> Self {
        let limits = template.dialect.limits();
        Self {
            template,
            limits,
            root,
            mode,
            absent,
            variables: Vec::new(),
            output: String::new(),
            steps: 0,
        }
    }

    /// Executes the template and returns its output.
    pub(super) fn run(mut self) -> Result<String, TemplateError> {
        let dot = Cow::Borrowed(self.root);
        match self.list(&self.template.nodes, &dot) {
            Ok(()) => Ok(self.output),
            Err(error) => Err(error.named(self.template.dialect)),
        }
    }

    fn list(&mut self, nodes: &'v [Node], dot: &Item<'v>) -> Result<(), TemplateError> {
        for node in nodes {
            match node {
                Node::Text(text) => self.output.push_str(text),
                Node::Output(pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        self.output.push_str(&format::action_output(&value));
                    }
                }
                Node::Branch {
                    kind,
                    pipeline,
                    body,
                    otherwise,
                } => {
                    let outer = self.variables.len();
                    self.branch(*kind, pipeline, body, otherwise, dot)?;
                    self.variables.truncate(outer);
                }
            }

            if self.output.len() > self.limits.bytes {
                return Err(self.output_too_large());
            }
        }
        Ok(())
    }

    fn branch(
        &mut self,
        kind: BranchKind,
        pipeline: &'v Pipeline,
        body: &'v [Node],
        otherwise: &'v [Node],
        dot: &Item<'v>,
    ) -> Result<(), TemplateError> {
        let value = self.pipeline(pipeline, dot)?;
        match kind {
            BranchKind::If if is_true(&value) => self.list(body, dot),
            BranchKind::With if is_true(&value) => self.list(body, &value),
            BranchKind::If | BranchKind::With => self.list(otherwise, dot),
            BranchKind::Range => self.range(pipeline, value, body, otherwise, dot),
        }
    }

    /// Executes `body` for each item of `value`, or `otherwise` if there are none.
    fn range(
        &mut self,
        pipeline: &'v Pipeline,
        value: Item<'v>,
        body: &'v [Node],
        otherwise: &'v [Node],
        dot: &Item<'v>,
    ) -> Result<(), TemplateError> {
        let operand = &pipeline.commands[0].first;
        let items =
            items(value, self.limits.steps).map_err(|reason| self.error(operand, reason))?;
        if items.is_empty() {
            return self.list(otherwise, dot);
        }

        let inner = self.variables.len();
        for (key, item) in items {
            // A single variable gets the item. Two get the key and the item.
            let values = [Cow::Owned(key), item.clone()];
            let skipped = values.len().saturating_sub(pipeline.variables.len());
            for (name, value) in pipeline
                .variables
                .iter()
                .zip(values.into_iter().skip(skipped))
            {
                self.bind(name, value, pipeline.assigns);
            }

            self.list(body, &item)?;
            self.variables.truncate(inner);
            self.step(operand)?;
        }
        Ok(())
    }

    /// Declares a variable or, if `assigns` is set, changes the innermost one with this name.
    fn bind(&mut self, name: &'v str, value: Item<'v>, assigns: bool) {
        if assigns
            && let Some((_, current)) = self.variables.iter_mut().rfind(|(known, _)| *known == name)
        {
            *current = value;
        } else {
            self.variables.push((name, value));
        }
    }

    fn pipeline(
        &mut self,
        pipeline: &'v Pipeline,
        dot: &Item<'v>,
    ) -> Result<Item<'v>, TemplateError> {
        let mut value = None;
        for command in &pipeline.commands {
            value = Some(self.command(command, dot, value)?);
        }
        let value = value.unwrap_or(Cow::Owned(Value::Null));

        // A range sets its variables in each iteration instead.
        if let [name] = pipeline.variables.as_slice() {
            self.bind(name, value.clone(), pipeline.assigns);
        }
        Ok(value)
    }

    /// Evaluates a command. `last` is the value of the previous command in the pipeline.
    fn command(
        &mut self,
        command: &'v Command,
        dot: &Item<'v>,
        last: Option<Item<'v>>,
    ) -> Result<Item<'v>, TemplateError> {
        self.step(&command.first)?;

        let OperandKind::Function(name) = &command.first.kind else {
            if !command.arguments.is_empty() || last.is_some() {
                let reason = format!(
                    "can't give argument to non-function {}",
                    self.text_of(&command.first)
                );
                return Err(self.error(&command.first, reason));
            }
            return self.operand(&command.first, dot);
        };

        let mut arguments = Vec::new();
        for operand in &command.arguments {
            let argument = self.operand(operand, dot)?;
            // `and` and `or` short-circuit.
            let is_decisive = match name.as_str() {
                "and" => !is_true(&argument),
                "or" => is_true(&argument),
                _ => false,
            };
            if is_decisive {
                return Ok(argument);
            }
            arguments.push(argument);
        }
        arguments.extend(last);

        let value = functions::call(name, arguments, self.mode).map_err(|reason| {
            self.error(&command.first, format!("error calling {name}: {reason}"))
        })?;
        match value.as_str() {
            Some(text) if text.len() > self.limits.bytes => {
                let reason = format!(
                    "a text of more than {} bytes is not supported",
                    self.limits.bytes
                );
                Err(self.error(&command.first, reason))
            }
            _ => Ok(value),
        }
    }

    fn operand(&mut self, operand: &'v Operand, dot: &Item<'v>) -> Result<Item<'v>, TemplateError> {
        match &operand.kind {
            OperandKind::Field(path) => self.path(dot.clone(), path, operand),
            OperandKind::Variable(name, path) => {
                let known = self.variables.iter().rev().find(|(known, _)| known == name);
                let value = known.map_or(Cow::Borrowed(self.root), |(_, value)| value.clone());
                self.path(value, path, operand)
            }
            OperandKind::Function(name) => functions::call(name, Vec::new(), self.mode)
                .map_err(|reason| self.error(operand, format!("error calling {name}: {reason}"))),
            OperandKind::Literal(value) => Ok(Cow::Borrowed(value)),
            OperandKind::Nested(pipeline, path) => {
                let outer = self.variables.len();
                let value = self.pipeline(pipeline, dot)?;
                self.variables.truncate(outer);
                self.path(value, path, operand)
            }
        }
    }

    fn path(
        &self,
        mut value: Item<'v>,
        path: &'v [String],
        operand: &Operand,
    ) -> Result<Item<'v>, TemplateError> {
        let mut parent = "";
        // Go reports the position of the field, not that of the path.
        let mut at = operand.start;
        for name in path {
            value = self.field(&value, parent, name, operand, at)?;
            parent = name;
            if matches!(operand.kind, OperandKind::Field(_)) {
                at += 1 + name.len();
            }
        }
        Ok(value)
    }

    /// Returns the field `name` of `value`, which is itself the field `parent`. `operand` and `at` locate errors.
    fn field(
        &self,
        value: &Item<'v>,
        parent: &str,
        name: &str,
        operand: &Operand,
        at: usize,
    ) -> Result<Item<'v>, TemplateError> {
        let found = match value {
            Cow::Borrowed(Value::Object(fields)) => fields.get(name).map(Cow::Borrowed),
            Cow::Owned(Value::Object(fields)) => fields.get(name).cloned().map(Cow::Owned),
            Cow::Borrowed(Value::Null) | Cow::Owned(Value::Null) => {
                let reason = format!("nil pointer evaluating {parent}.{name}");
                return Err(self.error_at(operand, at, reason));
            }
            other => {
                let reason = format!(
                    "can't evaluate field {name} in type {}",
                    functions::type_name(other)
                );
                return Err(self.error_at(operand, at, reason));
            }
        };

        if let Some(value) = found {
            return Ok(value);
        }
        if let Some(default) = (self.absent)(parent, name) {
            return Ok(Cow::Owned(default));
        }

        let reason = format!("can't evaluate field {name}: there is no such field");
        Err(TemplateError {
            is_unknown_field: true,
            ..self.error_at(operand, at, reason)
        })
    }

    /// Counts one step. Fails if that exceeds the limit.
    fn step(&mut self, operand: &Operand) -> Result<(), TemplateError> {
        self.steps += 1;
        if self.steps > self.limits.steps {
            let reason = format!("more than {} steps are not supported", self.limits.steps);
            return Err(self.error(operand, reason));
        }
        Ok(())
    }

    fn text_of(&self, operand: &Operand) -> &'v str {
        &self.template.source[operand.start..operand.end]
    }

    fn output_too_large(&self) -> TemplateError {
        let text = format!(
            ": an output of more than {} bytes is not supported",
            self.limits.bytes
        );
        TemplateError {
            text,
            is_unknown_field: false,
        }
    }

    fn error(&self, operand: &Operand, reason: impl std::fmt::Display) -> TemplateError {
        self.error_at(operand, operand.start, reason)
    }

    fn error_at(
        &self,
        operand: &Operand,
        at: usize,
        reason: impl std::fmt::Display,
    ) -> TemplateError {
        let (line, column) = line_of(&self.template.source, at);
        let name = self.template.dialect.name();
        let text = format!(
            ":{line}:{column}: executing {name:?} at <{}>: {reason}",
            self.text_of(operand)
        );
        TemplateError {
            text,
            is_unknown_field: false,
        }
    }
}

/// Returns the items of a range with their keys: the elements of a list or object, or the numbers below a number.
fn items(value: Item<'_>, count_max: usize) -> Result<Vec<(Value, Item<'_>)>, String> {
    match value {
        Cow::Borrowed(Value::Array(list)) => Ok(list
            .iter()
            .enumerate()
            .map(|(index, item)| (Value::from(index), Cow::Borrowed(item)))
            .collect()),
        Cow::Borrowed(Value::Object(fields)) => Ok(fields
            .iter()
            .map(|(key, item)| (Value::from(key.as_str()), Cow::Borrowed(item)))
            .collect()),
        Cow::Owned(Value::Array(list)) => Ok(list
            .into_iter()
            .enumerate()
            .map(|(index, item)| (Value::from(index), Cow::Owned(item)))
            .collect()),
        Cow::Owned(Value::Object(fields)) => Ok(fields
            .into_iter()
            .map(|(key, item)| (Value::from(key), Cow::Owned(item)))
            .collect()),
        Cow::Borrowed(Value::Null) | Cow::Owned(Value::Null) => Ok(Vec::new()),
        // An absent value is an empty string, whatever its type.
        other if other.as_str() == Some("") => Ok(Vec::new()),
        other => numbers_below(&other, count_max),
    }
}

/// Returns the items of a range over an integer. A negative one has none.
fn numbers_below<'v>(value: &Value, count_max: usize) -> Result<Vec<(Value, Item<'v>)>, String> {
    let Some(count) = value.as_i64() else {
        return Err(format!(
            "range can't iterate over {}",
            format::action_output(value)
        ));
    };
    let count = usize::try_from(count).unwrap_or(0);
    if count > count_max {
        return Err(format!("range over more than {count_max} is not supported"));
    }

    Ok((0..count)
        .map(|index| (Value::from(index), Cow::Owned(Value::from(index))))
        .collect())
}
