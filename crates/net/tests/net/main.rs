//! Clients and servers on real sockets.

mod http;
mod tls;
