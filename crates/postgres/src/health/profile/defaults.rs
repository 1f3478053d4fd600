//! Tries the values of `ALTER ROLE … SET` and `ALTER DATABASE … SET` that need files of the host. They are replicated, and the files are
//! not. PostgreSQL ignores a missing time zone or locale with a warning, and refuses the login for a missing library.

use std::collections::BTreeSet;

use primacy_model::Profile;
use tokio::time::Instant;

use super::settings::libraries;
use crate::Error;
use crate::sql::connection::{Connection, literal};

/// Selects each value once, with one of the roles or databases that have it.
const QUERY: &str = "SELECT split_part(c, '=', 1), substr(c, strpos(c, '=') + 1), \
        min(coalesce('role ' || rolname, 'database ' || datname, 'all roles') COLLATE \"C\") \
    FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database b ON b.oid = setdatabase, unnest(setconfig) c \
    WHERE c ~* '^(timezone|timezone_abbreviations|lc_[a-z]+|(session|local)_preload_libraries)=' GROUP BY 1, 2";

/// SQLSTATE `invalid_parameter_value`.
const INVALID_VALUE: &str = "22023";

/// Adds the state of each time zone and locale to the profile. Returns the libraries.
pub(super) async fn add(
    session: &Connection,
    profile: &mut Profile,
    deadline: Instant,
) -> BTreeSet<String> {
    let mut needed = BTreeSet::new();
    let tried = async {
        for [name, value, owner] in session.texts(QUERY, deadline).await? {
            if name.ends_with("_libraries") {
                needed.extend(libraries(&value).map(|it| {
                    match name.starts_with("local") && !it.contains('/') {
                        true => format!("$libdir/plugins/{it}"),
                        false => it.to_owned(),
                    }
                }));
                continue;
            }
            let sql = format!(
                "SELECT set_config({}, {}, true)",
                literal(&name),
                literal(&value)
            );
            let state = match session.query(&sql, deadline).await {
                Ok(_) => "present",
                Err(Error::Refused { code, .. }) if code == INVALID_VALUE => "missing",
                Err(error) => return Err(error),
            };
            let resource = format!("{name} {value} of {owner}");
            profile.resources.insert(resource, state.to_owned());
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = tried.await {
        let part = format!("the settings of roles and databases ({error})");
        profile.untested.push(part);
    }
    needed
}
