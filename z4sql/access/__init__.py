"""Authentication, permissions and TLS, shared by the service port and the SQL port.

`UserStore` reloads the access file and finds the `User` for a token or a name. A `User` has roles, and a
`Grant` that lists its namespaces. `TlsFiles` names the certificates from which TLS contexts are built.
`LoginThrottle` delays password guessing, `shares` divides a peer's limits among users, and `AccessLog` writes
audit events. SECURITY.md describes the threat model.

Of this project, the package imports only `z4sql.fairness` and `z4sql.patterns`.
"""
