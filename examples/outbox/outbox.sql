-- Records a cache tag for each row of `products` that a transaction changes. relay.py clears those tags.

CREATE TABLE cache_outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, tag text NOT NULL);

-- The triggers' arguments: the start of each row's tag, and the tag that all results from this table have.
CREATE FUNCTION record_cache_tags() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'INSERT' THEN
        -- "No such row" may be cached too.
        INSERT INTO cache_outbox (tag) SELECT TG_ARGV[0] || id FROM new_rows;
    ELSIF TG_OP = 'UPDATE' THEN
        INSERT INTO cache_outbox (tag) SELECT TG_ARGV[0] || id FROM (SELECT id FROM old_rows UNION SELECT id FROM new_rows) AS ids;
    ELSIF TG_OP = 'DELETE' THEN
        INSERT INTO cache_outbox (tag) SELECT TG_ARGV[0] || id FROM old_rows;
    ELSE
        INSERT INTO cache_outbox (tag) VALUES (TG_ARGV[1]);
    END IF;
    RETURN NULL;
END
$$;

-- Statement triggers, so that a bulk change makes one insert.
CREATE TRIGGER cache_insert AFTER INSERT ON products REFERENCING NEW TABLE AS new_rows
    FOR EACH STATEMENT EXECUTE FUNCTION record_cache_tags('product:', 'products');
CREATE TRIGGER cache_update AFTER UPDATE ON products REFERENCING OLD TABLE AS old_rows NEW TABLE AS new_rows
    FOR EACH STATEMENT EXECUTE FUNCTION record_cache_tags('product:', 'products');
CREATE TRIGGER cache_delete AFTER DELETE ON products REFERENCING OLD TABLE AS old_rows
    FOR EACH STATEMENT EXECUTE FUNCTION record_cache_tags('product:', 'products');
CREATE TRIGGER cache_truncate AFTER TRUNCATE ON products
    FOR EACH STATEMENT EXECUTE FUNCTION record_cache_tags('product:', 'products');
