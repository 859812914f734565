//! The commands of `docs/tutorial.md` and their output, on three machines in namespaces.

mod story {
    use anyhow::Result;

    use crate::scripts::{command, run};

    #[test]
    #[ignore = "needs root and the tools that scripts/test tutorial installs"]
    fn the_tutorial_works_as_it_is_written() -> Result<()> {
        run(&mut command("tests/machine/tutorial/run")?)
    }
}
