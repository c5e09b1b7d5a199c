"""Authentication: determines a client's identity from its hello frame.

verification            decides what an answer proves, and for which purpose; the entry point
chain                   tries plugins and authenticators in order
plugin_hook             a plugin's ``authenticate`` hook
anonymous               clients without credentials
static, passwords       configured users with scrypt password hashes
password_pool           schedules password checks and remembers their results
public_key              users identified by their secure-channel key
jwt                     JSON Web Tokens
jwt_keys                the keys that verify them
callout                 an HTTP webhook that authenticates clients
reserved_ids            a session's ID, for the authenticators that are told it beforehand
wamp                    challenge-response logins for WAMP and MQTT, and WAMP tickets
wamp_logins             applies a listener's WAMP methods and realms to the resulting identity
dynamic                 Crossbar.io-style dynamic authenticators and authorizers
principal               checks the credential that a dynamic authenticator returns
cookies                 remembers the logins of WAMP clients by cookie
uri_rules               finds the rule of a role that decides about a URI
grant                   validates an issuer's claims and builds an ``Identity``
sources                 which configuration entry vouches for an identity
used_signatures         keeps a signed HTTP request from being accepted twice
revocation_catch_up     makes logins wait until a starting process has the list
revocations             the list of revoked tokens and logouts
revocation_entries      the format of its entries
revocation_file         its file
revocation_sync         shares it with other processes
clock_skew              which time counts for tokens if the system clock and Redis's disagree
token_issuer            creates tokens from a configured secret
"""
