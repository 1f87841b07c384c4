//! `magnetar admin`: administer a cluster over the REST of one of its brokers.
//!
//! Called by: the command line. Must never know: what a verb means; [`crate::admin`] does.

use crate::admin::{Output, Request, Rest, top};
use crate::login::Login;
use crate::output;

/// Flags of `magnetar admin`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    at: At,
    /// How answers are printed
    #[arg(long, default_value = "table", global = true)]
    output: Output,
    #[command(subcommand)]
    what: What,
    #[command(flatten)]
    login: Login,
}

/// Where a broker's REST is.
#[derive(Debug, clap::Args)]
pub(super) struct At {
    /// A broker's REST; it sends on to the broker that owns what a request is about [default: http://127.0.0.1:8080]
    #[arg(long, value_name = "URL", env = "MAGNETAR_ADMIN_URL", global = true)]
    pub(super) admin_url: Option<String>,
}

impl At {
    pub(super) fn rest(&self, login: &Login) -> anyhow::Result<Rest> {
        Rest::new(self.admin_url.as_deref().unwrap_or("http://127.0.0.1:8080"), login.clone())
    }
}

#[derive(Debug, clap::Subcommand)]
enum What {
    #[command(flatten)]
    Request(Request),
    /// Health, and the busiest or largest topics of all brokers, live
    Top(top::Args),
}

/// Sends one request and prints its answer.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    let (rest, output) = (args.at.rest(&args.login)?, args.output);
    let request = match args.what {
        What::Request(request) => request,
        What::Top(top) => return top::run(top, rest, output).await,
    };
    let text = output::waiting(move || request.run(&rest, output)).await?;
    if !text.is_empty() {
        output::print(&text)?;
    }
    Ok(())
}
