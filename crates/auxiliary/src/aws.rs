//! `patroni_aws`: a callback that tags the EC2 instance and its volumes with the member's role.

mod ec2;
mod metadata;

use std::fmt::Display;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use ec2::{Ec2, Ec2Error};
use metadata::{Metadata, MetadataError};
use tokio::time::{Instant, sleep};

use crate::log::Log;

/// Maximum time to retry each set of tags, as in Patroni. It outlasts EC2's request throttling.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// Initial and maximum time between attempts.
const RETRY_INTERVALS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// Maximum random delay added to each retry, so that members do not retry at the same time.
const JITTER: Duration = Duration::from_millis(800);

pub(crate) fn command() -> Command {
    Command::new("aws")
        .about("Tag the EC2 instance and its volumes with the member's role, as a callback")
        .after_help(
            "Instance and region are asked from the instance's metadata service. Credentials are taken from \
             AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, else from the role of the instance, which needs \
             ec2:CreateTags and ec2:DescribeVolumes.\n\n\
             Environment: AWS_EC2_METADATA_SERVICE_ENDPOINT, AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE (IPv6), \
             AWS_EC2_METADATA_DISABLED, AWS_ENDPOINT_URL_EC2, AWS_ENDPOINT_URL, AWS_CA_BUNDLE.\n\n\
             Exit status: 1 wrong usage, else 0, whether AWS could be reached or not.",
        )
        .arg(
            Arg::new("action")
                .required(true)
                .value_parser(["on_start", "on_stop", "on_role_change"]),
        )
        .arg(Arg::new("role").required(true).help("The role to put in the tags"))
        .arg(
            Arg::new("name")
                .required(true)
                .help("The name of the cluster"),
        )
}

/// Sets the tags. Logs failures and always returns 0, because the agent does not wait for callbacks.
pub(crate) async fn run(matches: &ArgMatches) -> u8 {
    let mut log = Log::on_stderr();
    let text = |name| matches.get_one::<String>(name).map_or("", String::as_str);
    if let Err(error) = tag(text("role"), text("name"), &mut log).await {
        match error {
            TagError::Metadata(error) => {
                log.error(&format!("cannot query AWS meta-data: {error}"));
            }
            TagError::GivenUp(instance) => log.warning(&format!(
                "Unable to communicate to AWS when setting tags for the EC2 instance {instance} and attached EBS volumes"
            )),
        }
    }
    0
}

enum TagError {
    Metadata(MetadataError),
    /// All attempts for this instance failed. The reasons have been logged.
    GivenUp(String),
}

async fn tag(role: &str, cluster: &str, log: &mut Log) -> Result<(), TagError> {
    let metadata = Metadata::of(&variable);
    let instance = metadata.instance().await.map_err(TagError::Metadata)?;
    let given_up = || TagError::GivenUp(instance.id.clone());
    let ec2 = Ec2::of(&variable, &instance.region);

    retry_until_deadline(log, || async {
        let credentials = metadata.credentials(&variable).await?;
        let tags = [("Role", role)];
        ec2.tag(&credentials, std::slice::from_ref(&instance.id), &tags)
            .await?;
        Ok::<_, AttemptError>(())
    })
    .await
    .ok_or_else(given_up)?;

    let name = format!("spilo_{cluster}");
    let tags = [("Name", &*name), ("Role", role), ("Instance", &instance.id)];
    let volumes = retry_until_deadline(log, || async {
        let credentials = metadata.credentials(&variable).await?;
        let volumes = ec2.volumes(&credentials, &instance.id).await?;
        // EC2 rejects an empty resource list, and an instance may have no EBS volumes.
        if !volumes.is_empty() {
            ec2.tag(&credentials, &volumes, &tags).await?;
        }
        Ok::<_, AttemptError>(volumes.len())
    })
    .await
    .ok_or_else(given_up)?;
    log.info(&format!(
        "The EC2 instance {} and {volumes} attached EBS volumes are tagged as {role} of {cluster}",
        instance.id
    ));
    Ok(())
}

/// An environment variable; one that is empty counts as absent.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("no credentials: {0}")]
    Credentials(#[from] MetadataError),
    #[error("{0}")]
    Ec2(#[from] Ec2Error),
}

/// Retries until an attempt succeeds. Returns `None` when the time is up.
async fn retry_until_deadline<T, E: Display>(
    log: &mut Log,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Option<T> {
    let end = Instant::now() + RETRY_TIMEOUT;
    let (mut pause, longest) = RETRY_INTERVALS;
    loop {
        let error = match attempt().await {
            Ok(done) => return Some(done),
            Err(error) => error,
        };
        log.warning(&format!("Cannot tag: {error}"));
        let pause_now = pause + JITTER.mul_f64(rand::random());
        if Instant::now() + pause_now >= end {
            return None;
        }
        sleep(pause_now).await;
        pause = (pause * 2).min(longest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failures_are_retried_for_five_minutes_with_backoff() {
        let began = Instant::now();
        let mut attempts = Vec::new();
        let mut log = Log::on_stderr();
        let done = retry_until_deadline(&mut log, async || {
            attempts.push(began.elapsed());
            Err::<(), _>("refused")
        })
        .await;
        assert_eq!(done, None);
        assert!((15..30).contains(&attempts.len()), "{attempts:?}");
        let last = attempts.last().copied().unwrap_or_default();
        assert!(
            last < RETRY_TIMEOUT && last > Duration::from_secs(260),
            "{attempts:?}"
        );

        let mut left = 3;
        let done = retry_until_deadline(&mut log, async || {
            left -= 1;
            if left > 0 { Err("refused") } else { Ok("done") }
        })
        .await;
        assert_eq!(done, Some("done"));
    }
}
