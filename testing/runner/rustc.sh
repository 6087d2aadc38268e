#!/bin/sh
# Compiles test binaries without optimisation, which costs them more time than it saves. The libraries that they link
# keep theirs. Cargo's profiles cannot tell the two apart.
case "$CARGO_PKG_NAME $* " in
# These compute for minutes in their own code.
dmux-simtest\ * | *" --crate-name dmux_conformance "*) exec "$@" ;;
*" --test "*) exec "$@" -C opt-level=0 ;;
*) exec "$@" ;;
esac
