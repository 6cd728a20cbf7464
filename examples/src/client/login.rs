//! The option `--user`, and the login that it causes.

use raft_kv::store::StoreError;
use raft_kv::users::UserError;
use raft_net_kv::{KvClient, KvError};

use crate::common::values::CURLY_QUOTES;

/// The user of a client.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct UserArgs {
    /// Log in as this user if authentication is enabled
    ///
    /// The client asks for the password at the terminal. In a script, set the `RAFT_USER` environment variable to
    /// NAME:PASSWORD instead. This option accepts that form too, but other users of this machine can see command-line
    /// arguments.
    #[arg(long, value_name = "NAME", help_heading = "Security", hide_short_help = true)]
    user: Option<String>,
}

/// The name and the password of a user.
pub(super) struct Login {
    name: String,
    password: String,
}

impl UserArgs {
    /// Returns the login, if there is a user. Asks for the password unless the option has it.
    pub(super) fn read(&self) -> Result<Option<Login>, String> {
        let Some(user) = &self.user else { return Ok(None) };
        if let Some((name, password)) = user.split_once(':') {
            return Ok(Some(Login { name: name.into(), password: password.into() }));
        }
        if user.is_empty() {
            return Err("the name in --user or RAFT_USER is empty".into());
        }
        // This uses the terminal, because standard input may have a script. The messages omit the name, which may be a
        // password whose name was left out.
        let password = rpassword::prompt_password("Password: ").map_err(|error| {
            format!("cannot read the password from a terminal: {error}. In a script, set RAFT_USER to NAME:PASSWORD")
        })?;
        Ok(Some(Login { name: user.clone(), password }))
    }
}

impl Login {
    /// Returns the token, or `None` if authentication is disabled.
    pub(super) async fn log_in(&self, client: &mut KvClient) -> Result<Option<String>, KvError> {
        match client.log_in(&self.name, self.password.as_bytes()).await {
            Err(KvError::Store(StoreError::User(UserError::NotEnabled))) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the likely cause of a failed login. These characters aren't refused, because a password may have them.
    pub(super) fn hint(&self) -> Option<&'static str> {
        let is_suspect = |c: char| c.is_whitespace() || matches!(c, '\'' | '"') || CURLY_QUOTES.contains(&c);
        let has_suspect_end = [&self.name, &self.password].iter().any(|text| text.trim_matches(is_suspect) != *text);
        has_suspect_end.then_some("quotes, spaces and line endings count as part of the name or password")
    }
}
