-- A transactional outbox. Insert a row in the same transaction as your other changes, and the relay creates its task.
CREATE TABLE z4_outbox (
    number bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    key uuid NOT NULL DEFAULT gen_random_uuid(),
    namespace text NOT NULL,
    payload bytea NOT NULL DEFAULT '',
    -- Use this column instead of payload for text such as JSON, because bytea treats backslashes as escapes.
    payload_text text CHECK (payload_text IS NULL OR payload = ''),
    -- The metadata of the task. Values that are not strings are converted to JSON strings.
    metadata jsonb NOT NULL DEFAULT '{}' CHECK (jsonb_typeof(metadata) = 'object'),
    -- If NULL, the task is due immediately.
    deliver_at timestamptz CHECK (deliver_at > '1970-01-01Z' AND deliver_at <= '9999-01-01Z'),
    -- The following columns are the options of `create`, and NULL selects the default.
    delay interval CHECK (delay IS NULL OR deliver_at IS NULL AND delay BETWEEN '0' AND '100 years'),
    expire_at timestamptz CHECK (expire_at > '1970-01-01Z' AND expire_at <= '9999-01-01Z'),
    priority smallint CHECK (priority BETWEEN 0 AND 9),
    -- The option `group`, whose name is reserved in SQL.
    group_name text,
    limit_key text,
    batch text,
    after_batch text,
    scope text,
    -- A row with its own unique key is protected from duplicates only by that key and by its request ID.
    unique_key text,
    unique_for interval
        CHECK (unique_for IS NULL OR unique_key <> '' IS TRUE AND unique_for BETWEEN '0' AND '10 years'),
    on_existing text CHECK (on_existing IS NULL OR unique_key <> '' IS TRUE),
    -- The reason why the cluster refused the task. To retry, correct the row and set this column to NULL.
    error text,
    -- The time at which the relay retries a refused row by itself, or NULL if the row needs a correction.
    retry_at timestamptz
);

CREATE INDEX z4_outbox_refused ON z4_outbox (retry_at) WHERE error IS NOT NULL;

-- Notifies the relay of new rows. Without this trigger, the relay polls every five seconds.
CREATE FUNCTION z4_outbox_written() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN NOTIFY z4_outbox; RETURN NULL; END $$;

CREATE TRIGGER z4_outbox_written AFTER INSERT OR UPDATE ON z4_outbox
    FOR EACH STATEMENT EXECUTE FUNCTION z4_outbox_written();
