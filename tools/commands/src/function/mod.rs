//! `function`: from a template to a deployed filter function.

mod build;
mod deploy;
mod list;
mod samples;
mod template;
mod test;

use ringmq_args::{FunctionVerb, GlobalOptions};
use ringmq_terminal::failure::CommandError;

pub(super) async fn run(verb: &FunctionVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    match verb {
        FunctionVerb::New { name, language } => template::create(name, *language, global),
        FunctionVerb::Test(args) => test::run(args, global).await,
        FunctionVerb::Deploy { source } => deploy::run(source, global).await,
        FunctionVerb::Ls => list::list_functions(global).await,
        FunctionVerb::Describe { name } => list::describe(name, global).await,
        FunctionVerb::Rm { name, force } => deploy::remove(name, *force, global).await,
    }
}
