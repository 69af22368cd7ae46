# Goes on top of the compose.yml of 0.1.7 after a rollback; docs/upgrades.md has the steps. The backup and `ctl` keep the
# new image, which works with nodes of 0.1.7. That release's file would back up in plain text, and its image takes only
# one recipient.
services:
  backup:
    image: &image ${NEW_IMAGE:?write NEW_IMAGE into .env, with the image from which you roll back}
    command:
      - ctl
      - backup
      - ${BACKUPS:-/data/matrixkv/nightly}
      - --follow
      - --keep=${KEEP:-7}
      - --encrypt-to=${BACKUP_RECIPIENTS:?write BACKUP_RECIPIENTS=age1... into .env, with the public keys of age that encrypt the backups}
    environment: &environment
      XDG_STATE_HOME: /data/matrixkv/state
      AWS_ROLE_ARN:
      AWS_WEB_IDENTITY_TOKEN_FILE:
      AWS_ENDPOINT_URL_STS:
  ctl: { image: *image, environment: *environment }
