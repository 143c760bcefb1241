"""The words that can stand before a parenthesis in a statement that only reads. Used by `statements.py`.

A call of any other function might write. The lists have the keywords, types and built-in functions that Django and
SQLAlchemy generate for PostgreSQL, MySQL and SQLite.
"""

from typing import Final

_KEYWORDS: Final = """
    against all and any array as between by case cast collate cube distinct else except exists explain filter for
    from group grouping having ilike in index intersect interval is join lateral like limit match materialized not
    offset on operator or over regexp rollup row rows select sets some then to union unique using values when where
    zone
"""
_TYPES: Final = """
    binary bit char character datetime decimal float nchar numeric nvarchar timestamp timestamptz varchar varying
    vector
"""
_AGGREGATES: Final = """
    any_value avg bit_and bit_or bit_xor bool_and bool_or corr count covar_pop covar_samp cume_dist dense_rank every
    first_value group_concat lag last_value lead listagg max median min mode nth_value ntile percent_rank
    percentile_cont percentile_disc rank row_number stddev stddev_pop stddev_samp string_agg sum total var_pop
    var_samp variance
"""
_NUMBERS: Final = """
    abs acos asin atan atan2 bitxor cbrt ceil ceiling cos cot degrees div exp floor ln log log10 log2 mod pi pow
    power radians rand random round sign sin sqrt tan trunc width_bucket
"""
_TEXT: Final = """
    ascii bit_length bm25 btrim char_length character_length chr concat concat_ws convert decode difference digest
    encode find_in_set format hashtext hex initcap instr left length levenshtein locate lower lpad ltrim md5
    octet_length ord overlay phraseto_tsquery plainto_tsquery position printf quote quote_ident quote_literal repeat
    replace reverse right rpad rtrim setweight sha1 sha2 sha224 sha256 sha384 sha512 similarity soundex split_part
    starts_with strict_word_similarity string_to_array strpos substr substring substring_index to_tsquery
    to_tsvector translate trim ts_headline ts_rank ts_rank_cd unaccent unicode upper websearch_to_tsquery
    word_similarity
"""
_DATES: Final = """
    age clock_timestamp convert_tz curdate current_date current_time current_timestamp date date_add date_bin
    date_format date_part date_sub date_trunc datediff day dayofmonth dayofweek dayofyear extract from_unixtime hour
    julianday localtime localtimestamp make_date make_interval make_time make_timestamp makedate minute month now
    quarter second statement_timestamp str_to_date strftime time time_format time_to_sec timestampdiff timezone
    to_char to_date to_number to_timestamp transaction_timestamp unix_timestamp unixepoch utc_timestamp week weekday
    year yearweek
"""
_OTHERS: Final = """
    akeys avals cardinality coalesce current_database current_schema current_setting currval database daterange
    field gen_random_uuid generate_series greatest hstore if ifnull iif int4range int8range isempty isnull
    last_insert_id last_insert_rowid lastval least lower_inc lower_inf nullif numrange nvl pg_backend_pid
    pg_get_serial_sequence pg_is_in_recovery pg_sleep pg_table_is_visible pg_typeof row_to_json set_config slice
    sqlite_version to_json to_jsonb to_regclass to_regtype tsrange tstzrange typeof unnest upper_inc upper_inf uuid
    version
"""

READ_ONLY_CALLS: Final = frozenset(f"{_KEYWORDS} {_TYPES} {_AGGREGATES} {_NUMBERS} {_TEXT} {_DATES} {_OTHERS}".split())
READ_ONLY_PREFIXES: Final = ("array_", "django_", "json", "regexp_", "regr_", "st_")
