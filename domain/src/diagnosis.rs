//! Explains why another program failed, without quoting it.
//!
//! The error output of a program that handles values may contain one: `sops` quotes the line that
//! it cannot decrypt, and Redis repeats the arguments of an unknown command.
//!
//! Invariant: a [`Diagnosis`] is a constant of this file, so it is safe in every log and for every
//! role.

use std::fmt;

/// A known cause of failure, as a fixed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Diagnosis(&'static str);

impl Diagnosis {
    /// The server is rate-limiting requests.
    pub const THROTTLED: Self = Self("the server limits the rate of requests");
    /// PostgreSQL has no rule for this client.
    pub const NO_HBA_ENTRY: Self = Self("pg_hba.conf does not allow this login");
    /// The database session was closed before the command reached it.
    pub const NO_SUCH_SESSION: Self = Self("the session no longer exists");
    /// MySQL lets only a privileged user close it.
    pub const FOREIGN_SESSION: Self = Self("the session belongs to another user");
    pub const PERMISSION_DENIED: Self = Self("permission denied");
    /// Databases also report this if the user does not exist.
    pub const LOGIN_FAILED: Self = Self("the login failed: the credentials are wrong");
    /// PostgreSQL says this only after the authentication has succeeded.
    pub const LOGIN_DISABLED: Self = Self("the role may not log in");
    pub const ACCOUNT_LOCKED: Self = Self("the user may not log in");
    pub const NO_SUCH_ROLE: Self = Self("the role does not exist");
    /// MySQL has no user for this host.
    pub const HOST_REFUSED: Self = Self("this host may not connect");
    /// The server accepts connections, but no logins.
    pub const STARTING: Self = Self("the server is starting or shutting down");
    pub const BAD_CERTIFICATE: Self = Self("a TLS certificate is missing or not trusted");
    pub const TLS_FAILED: Self = Self("the TLS connection failed");
    /// From libpq, with `require_auth=!password`.
    pub const WANTS_PLAIN_PASSWORD: Self =
        Self("the server is not verified, and asks for the password in plain text");

    /// Recognises a cause in the error output of a program or server.
    pub fn from_output(output: &[u8]) -> Option<Self> {
        let output = String::from_utf8_lossy(output).to_ascii_lowercase();
        CAUSES
            .iter()
            .find(|(patterns, _)| patterns.iter().any(|pattern| any_line_matches(&output, pattern)))
            .map(|(_, cause)| *cause)
    }
}

fn any_line_matches(output: &str, pattern: &str) -> bool {
    output.lines().any(|line| pattern.split('*').all(|part| line.contains(part)))
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// The first match wins, so specific causes come first. A pattern matches a line that contains all
/// its `*`-separated parts.
const CAUSES: &[(&[&str], Diagnosis)] = &[
    // SOPS
    (
        &["does not match sops' data format"],
        Diagnosis("the file has a value that is not encrypted; edit it only with sops"),
    ),
    (&["mac mismatch"], Diagnosis("MAC mismatch: the file was changed without sops")),
    (&["failed to get the data key"], Diagnosis("none of the available keys decrypts the file")),
    (&["sops metadata not found"], Diagnosis("the file has no SOPS metadata")),
    (&["error unmarshal", "could not unmarshal"], Diagnosis("the file has a syntax error")),
    // Vault
    (&["vault is sealed"], Diagnosis("Vault is sealed")),
    (
        &["invalid role", "invalid secret id", "invalid secret_id"],
        Diagnosis("the role id or secret id is wrong or has expired"),
    ),
    (
        &["http request to an https server", "http response to https client"],
        Diagnosis("the address has the wrong scheme (http or https)"),
    ),
    // AWS and Kubernetes
    (&["(throttlingexception)"], Diagnosis::THROTTLED),
    (&["unable to locate credentials"], Diagnosis("no credentials were found")),
    (&["(expiredtoken"], Diagnosis("the credentials have expired")),
    (
        &["(resourcenotfoundexception)"],
        Diagnosis("AWS has no such secret; check its name and the region"),
    ),
    (&["you must specify a region"], Diagnosis("no region is set")),
    (&["config profile*could not be found"], Diagnosis("the profile does not exist")),
    (
        &["context was not found", "context \"*does not exist"],
        Diagnosis("the context does not exist"),
    ),
    // TPM, Tang and PKCS #11
    (&["could not load tcti"], Diagnosis("the TPM is missing, not accessible or does not answer")),
    (&["error communicating with"], Diagnosis("the Tang server does not answer")),
    (
        &["unable to fetch advertisement"],
        Diagnosis("the Tang server does not answer, or does not advertise its keys"),
    ),
    (&["trusted jwk*did not sign"], Diagnosis("the Tang server has no key with this thumbprint")),
    (&["ckr_pin_"], Diagnosis("the PIN is wrong or locked")),
    // Databases
    (&["unknown thread id"], Diagnosis::NO_SUCH_SESSION),
    (&["error 1095"], Diagnosis::FOREIGN_SESSION),
    (
        &[
            "authentication failed",
            "no password supplied",
            "fatal:  no such user",
            "error 1045",
            "error 1698",
            "wrongpass",
            "(unauthorized)",
            "must be logged in",
            "(unrecognizedclientexception)",
            "(invalidsignatureexception)",
        ],
        Diagnosis::LOGIN_FAILED,
    ),
    (&["pg_hba.conf"], Diagnosis::NO_HBA_ENTRY),
    (&["not permitted to log in"], Diagnosis::LOGIN_DISABLED),
    (&["account is locked", "user is blocked", "account is blocked"], Diagnosis::ACCOUNT_LOCKED),
    (&["is not allowed to connect"], Diagnosis::HOST_REFUSED),
    (&["database \"*does not exist", "unknown database"], Diagnosis("the database does not exist")),
    (&["role \"*does not exist"], Diagnosis::NO_SUCH_ROLE),
    (
        &["too many c", "remaining connection slots"],
        Diagnosis("the server has too many connections"),
    ),
    (&["database system is", "loading redis"], Diagnosis::STARTING),
    (&["read-only", "read only"], Diagnosis("the server or the file system is read-only")),
    (&["lock timeout", "lock wait timeout"], Diagnosis("another session holds a lock")),
    (&["error 1819"], Diagnosis("the server's password policy rejects the password")),
    (&["unknown command", "unknown subcommand"], Diagnosis("the server does not know the command")),
    // Any program
    (
        &[
            "permission denied",
            "access denied",
            "accessdenied",
            "command denied",
            "(forbidden)",
            "noperm",
            "must be superuser",
            "must be a superuser",
            "must have admin option",
        ],
        Diagnosis::PERMISSION_DENIED,
    ),
    (
        &["connection refused", "connection to the server*was refused"],
        Diagnosis("connection refused"),
    ),
    (
        &[
            "could not translate host name",
            "no such host",
            "unknown server host",
            "name or service not known",
        ],
        Diagnosis("the host name cannot be resolved"),
    ),
    (
        &["timed out", "i/o timeout", "timeout expired"],
        Diagnosis("the server does not answer in time"),
    ),
    (&["server requested a cleartext password"], Diagnosis::WANTS_PLAIN_PASSWORD),
    (&["certificate"], Diagnosis::BAD_CERTIFICATE),
    (&["ssl", "tls"], Diagnosis::TLS_FAILED),
    (
        &["could not connect", "can't connect", "unable to connect", "connection to server*failed"],
        Diagnosis("cannot connect to the server"),
    ),
    (
        &[
            "closed the connection",
            "lost connection",
            "server has gone away",
            "terminating connection",
        ],
        Diagnosis("the server closed the connection"),
    ),
    (&["command not found", ": not found"], Diagnosis("a required program is not installed")),
    (&["no such file"], Diagnosis("a file is missing")),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_the_cause_without_quoting_the_output() {
        for (output, cause) in [
            (
                "Error decrypting tree: Input string hunter2 does not match sops' data format",
                "the file has a value that is not encrypted; edit it only with sops",
            ),
            (
                "psql: error: connection to server at \"h\", port 1 failed: Connection refused\n\tIs it running?",
                "connection refused",
            ),
            (
                "psql: error: connection to server at \"h\" failed: FATAL:  password authentication failed for user \"a\"",
                "the login failed: the credentials are wrong",
            ),
            (
                "ERROR 1045 (28000): Access denied for user",
                "the login failed: the credentials are wrong",
            ),
            (
                "WARNING:  x\nERROR:  role \"a\" does not exist\nLINE 1: y",
                "the role does not exist",
            ),
            (
                "ERR unknown command 'AUTH', with args beginning with: 'admin' 'hunter2'",
                "the server does not know the command",
            ),
        ] {
            assert_eq!(Diagnosis::from_output(output.as_bytes()).unwrap().to_string(), cause);
        }
    }

    #[test]
    fn other_output_has_no_diagnosis() {
        for output in [&b""[..], b"hunter2", b"\xff\0", b"role \"a\"\ndoes not exist"] {
            assert_eq!(Diagnosis::from_output(output), None);
        }
    }
}
