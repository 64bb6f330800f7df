//! `function`: from a template to a deployed filter function.

mod build;
mod deploy;
mod list;
mod samples;
mod template;
mod test;

use ringmq_args::{FunctionVerb, Global};
use ringmq_terminal::failure::Failure;

pub(super) async fn run(verb: &FunctionVerb, global: &Global) -> Result<(), Failure> {
    match verb {
        FunctionVerb::New { name, language } => template::create(name, *language, global),
        FunctionVerb::Test(args) => test::run(args, global).await,
        FunctionVerb::Deploy { source, strict } => deploy::run(source, *strict, global).await,
        FunctionVerb::Ls => list::all(global).await,
        FunctionVerb::Describe { name } => list::describe(name, global).await,
        FunctionVerb::Rm { name, force } => deploy::remove(name, *force, global).await,
    }
}
