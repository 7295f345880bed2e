#!/bin/sh
# A shell worker that runs a command for each due task of a namespace, and reports the outcome.
#
#     examples/worker.sh NAMESPACE COMMAND [ARGUMENT...]
#
# The command reads the payload from stdin. If it exits with 0, the task is done and stdout is stored as its result.
# If stdout exceeds the result limit of 64 KiB, the task is dead instead.
# Exit code 75 snoozes the task, and any other code fails the attempt.
# The command receives SIGTERM if its lease cannot be confirmed.
# Set Z4 to the URL of a peer, and Z4_TOKEN to an access token if one is required. Requires curl and jq.
namespace=$1 calls=0 output=$(mktemp) pid=$(mktemp)
shift
session=$(head -c 16 /dev/urandom | base64)
trap 'rm -f "$output" "$pid"' EXIT
trap 'exit 0' TERM INT

call() {
	curl --silent --show-error --fail --max-time "${max_time:-40}" --header 'content-type: application/json' \
		--header "authorization: Bearer ${Z4_TOKEN:-none}" --data "$2" "${Z4:-http://localhost:6355}/z4.Queue/$1"
}
settle() { # KIND FIELDS
	call Settle "$(jq -n --arg n "$namespace" --arg t "$token" "{namespaces: [\$n], $1: [{lease_token: \$t} + $2]}")"
}
renew() { # Extends the lease of 60 s, and stops the command 45 s after the last confirmed extension was sent.
	sent=$(date +%s) max_time=5
	while sleep 1 && now=$(date +%s) && [ $((now - sent)) -lt 45 ]; do
		[ $((now - sent)) -ge 20 ] || continue
		[ -n "$(settle extensions '{}' | jq -r '.settled[0].leaseUntil // empty')" ] && sent=$now
	done
	kill "$(cat "$pid")"
}

while true; do
	calls=$((calls + 1)) # The session lets the leader redeliver a task immediately if a response is lost.
	response=$(call Lease "$(jq -n --arg n "$namespace" --arg s "$session" --argjson c $calls \
		'{namespaces: [$n], lease_ms: 60000, wait_ms: 30000, session: $s, session_call: $c}')") || { sleep 1; continue; }
	token=$(printf '%s' "$response" | jq -r '.deliveries[0].leaseToken // empty')
	[ -n "$token" ] || continue
	renew >/dev/null &
	renewer=$!
	printf '%s' "$response" | jq -r '.deliveries[0].task.payload' | base64 -d |
		sh -c 'echo $$ >"$0" && exec "$@"' "$pid" "$@" >"$output"
	code=$?
	kill $renewer
	[ $code -eq 0 ] && [ "$(wc -c <"$output")" -gt 65536 ] && code=oversized
	case $code in
	0) kind=acks fields="{result: \"$(base64 -w 0 "$output")\"}" ;;
	oversized) kind=nacks fields='{dead: true, error: "the output exceeds the result limit of 65536 bytes"}' ;;
	75) kind=nacks fields='{snooze: true}' ;;
	*) kind=nacks fields="{error: \"exit code $code\"}" ;;
	esac
	until settle $kind "$fields" >/dev/null; do sleep 1; done # Retry if the response is lost.
done
