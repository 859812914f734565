//! The table: who writes such images, what is odd about them, and what Docker Engine shows of it.

use super::image::Image;

mod defaults;
mod layers;
mod mount_points;

/// How the container of a row ends.
#[derive(Debug, Clone, Copy)]
pub enum End {
    ByItself,
    /// It is asked to end as soon as it is ready.
    Stopped,
    /// It is removed when its first health check has finished.
    Checked,
}

#[derive(Clone, Copy)]
pub struct Row {
    /// Who writes such images; `by hand` if no builder is known to, but people and scripts do.
    pub builder: &'static str,
    /// What is odd about them.
    pub name: &'static str,
    pub make: fn(&mut Image),
    /// Texts that Docker Engine has to show, so that a row cannot pass without what is odd about it.
    pub shows: &'static [&'static str],
    pub end: End,
    /// Texts in lines that only one side shows, each with the reason.
    pub differs: &'static [(&'static str, &'static str)],
}

impl Row {
    const fn ends(self, end: End) -> Self {
        Self { end, ..self }
    }

    const fn differs(self, differs: &'static [(&'static str, &'static str)]) -> Self {
        Self { differs, ..self }
    }
}

const fn row(
    builder: &'static str,
    name: &'static str,
    make: fn(&mut Image),
    shows: &'static [&'static str],
) -> Row {
    Row {
        builder,
        name,
        make,
        shows,
        end: End::ByItself,
        differs: &[],
    }
}

pub fn all() -> Vec<Row> {
    [
        layers::ROWS,
        mount_points::ROWS,
        defaults::PROGRAMS,
        defaults::USERS,
        defaults::ENVIRONMENTS,
        defaults::ENDS,
    ]
    .concat()
}
