use std::time::Duration;

use primacy_client::members::{RoleFilter, address};
use primacy_client::{Remote, Target};
use serde_json::Value;
use tokio::time::Instant;

use crate::Failure;
use crate::clusters::Clusters;
use crate::console::read_file;
use crate::context::Context;
use crate::error::refuse;
use crate::render::write_result;
use crate::schedule::timestamp;
use crate::sql::connection::{Connection, NO_RESULTS, Outcome, QueryError};
use crate::sql::libpq::Login;

/// The SQL, and the member or role that runs it.
struct Question {
    member: Option<String>,
    role: Option<String>,
    sql: String,
}

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let format = context.options.query_format()?;
    let period = context.options.watch()?;
    let question = Question {
        role: context.options.role()?.map(str::to_owned),
        member: context.options.text("member").map(str::to_owned),
        sql: sql(context).await?,
    };
    let delimiter = context.options.text("delimiter").unwrap_or("\t").to_owned();
    let password = match context.options.is_set("password") {
        true => Some(context.console.password("Password").await?),
        false => None,
    };
    let text = |option: &str| context.options.text(option).map(str::to_owned);
    let mut login = Login::new(
        text("username"),
        password,
        text("dbname"),
        &context.variables,
    );
    // In a cluster of `primacy init`, the superuser has no password.
    let superuser = Login::of_role(&context.tree, "superuser", &context.variables);
    let is_named = text("username").is_some() || context.variables.contains_key("PGUSER");
    if context.has_own_authorities() && (!is_named || login.user == superuser.user) {
        // No database has the name of an adopted cluster's superuser.
        let database = text("dbname").or_else(|| context.variables.get("PGDATABASE").cloned());
        login = Login::new(
            Some(superuser.user),
            None,
            database.or(Some(superuser.database)),
            &context.variables,
        );
        login.tls = superuser.tls;
    }
    if question.role.is_some() && question.member.is_some() {
        refuse!("--role and --member are mutually exclusive options");
    }
    let target = context.target()?;
    let remote = context.connect()?;
    if let Some(warning) = login.warning() {
        context.warn(&warning);
    }
    loop {
        let begin = Instant::now();
        let (columns, rows) = match ask(context, &remote, &target, &question, &login).await? {
            Ok(outcome) => (Some(outcome.columns), outcome.rows),
            Err(message) => (
                None,
                vec![[timestamp(), message].map(Value::String).to_vec()],
            ),
        };
        if columns.is_none() {
            context.fail_if_strict("the query has failed");
        }
        let text = write_result(columns.as_deref(), &rows, format, &delimiter);
        context.console.write_raw(&text)?;
        let Some(period) = period else {
            return Ok(());
        };
        tokio::time::sleep_until(begin + Duration::from_secs_f64(period.min(1e9))).await;
    }
}

/// Returns the SQL from either `--command` or `--file`.
async fn sql(context: &mut Context) -> Result<String, Failure> {
    let command = context.options.text("command").map(str::to_owned);
    let Some(path) = context.options.text("file").map(str::to_owned) else {
        return command
            .ok_or_else(|| Failure::refused("You need to specify either --command or --file"));
    };
    let unreadable = |error: &std::io::Error| {
        // Omit the error number, as other programs do.
        let text = error.to_string();
        let text = text
            .split(" (os error")
            .next()
            .unwrap_or_default()
            .to_owned();
        format!("Invalid value for '--file' / '-f': '{path}': {text}")
    };
    let file = match path.as_str() {
        "-" => None,
        path => Some(read_file(path).map_err(|error| context.options.invalid(unreadable(&error)))?),
    };
    if command.is_some() {
        refuse!("--file and --command are mutually exclusive options");
    }
    match file {
        Some(bytes) => String::from_utf8(bytes)
            .map_err(|_| Failure::refused(format!("{path} is not in UTF-8"))),
        None => context.console.read_everything().await,
    }
}

/// Runs the query. Looks up the member each time, so that a watched query follows the leader. The inner error is printed as the result.
async fn ask(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    question: &Question,
    login: &Login,
) -> Result<Result<Outcome, String>, Failure> {
    let clusters = Clusters::read(context, remote, target).await?;
    let no_member = || match (&question.member, &question.role) {
        (Some(member), _) => format!("No connection to member {member} is available"),
        (None, Some(role)) => format!("No connection to role '{role}' is available"),
        (None, None) => "No connection is available".to_owned(),
    };
    let Some(member) = clusters.find(question.member.as_deref(), question.role.as_deref()) else {
        return Ok(Err(no_member()));
    };
    let report = |error: QueryError, context: &mut Context| {
        if let Some(detail) = &error.detail {
            context.warn(detail);
        }
        Ok(Err(format!("ERROR, SQLSTATE: {}", error.text)))
    };
    let connection = match Connection::open(&address(&member)?, login).await {
        Ok(connection) => connection,
        Err(error) => return report(error, context),
    };
    let role = question.role.as_deref().map(RoleFilter::parse);
    let in_role = match role {
        // These roles need no confirmation from PostgreSQL.
        None | Some(RoleFilter::Any | RoleFilter::Leader) => Ok(true),
        Some(RoleFilter::Primary) => connection.is_in_recovery().await.map(|standby| !standby),
        Some(RoleFilter::Replica | RoleFilter::StandbyLeader) => connection.is_in_recovery().await,
    };
    match in_role {
        Ok(true) => match connection.execute(&question.sql).await {
            Ok(outcome) => Ok(Ok(outcome)),
            Err(error) if context.is_strict && error.text == NO_RESULTS => Ok(Ok(Outcome {
                columns: Vec::new(),
                rows: Vec::new(),
            })),
            Err(error) => report(error, context),
        },
        Ok(false) => Ok(Err(no_member())),
        Err(error) => report(error, context),
    }
}
