# shellcheck shell=sh disable=SC2154
# Takes a backup, and then deletes the oldest ones. The CronJob defines $name and $keep.
set -eu
coracle backup "/backups/$name-$(date -u +%Y%m%dT%H%M%SZ).backup"
printf '%s\n' "/backups/$name"-????????T??????Z.backup | head -n "-$keep" | xargs -r rm -v
