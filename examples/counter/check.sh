#!/bin/sh
# Runs three instances of the counter service with the given flags, and fails if they lost an update.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
trap 'exit 143' TERM
go -C "$(dirname "$0")" build -o "$dir/service" .
for _ in 1 2 3; do
	"$dir/service" -file "$dir/counter" "$@" | tee -a "$dir/writes" &
done
wait
read -r value _ <"$dir/counter"
writes=$(grep -c wrote "$dir/writes")
echo "$writes increments succeeded, and the counter is $value"
[ "$writes" -eq "$value" ]
