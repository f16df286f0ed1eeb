#!/bin/sh
# Runs three instances of the counter service with the given flags, and fails if one crashed or they lost an update.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
trap 'exit 143' TERM
go -C "$(dirname "$0")" build -o "$dir/service" .

# A pipe, or wait without a process ID, would hide an instance's exit status.
pids=
for _ in 1 2 3; do
	"$dir/service" -file "$dir/counter" "$@" >>"$dir/writes" &
	pids="$pids $!"
done
failure=0
for pid in $pids; do
	wait "$pid" || failure=$?
done
if [ "$failure" -ne 0 ]; then
	echo "an instance exited with status $failure"
	exit "$failure"
fi

read -r value _ <"$dir/counter"
writes=$(grep -c wrote "$dir/writes")
echo "$writes increments succeeded, and the counter is $value"
[ "$writes" -eq "$value" ]
