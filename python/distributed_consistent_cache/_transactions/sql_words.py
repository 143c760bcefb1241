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
_COLLECTIONS: Final = """
    array_agg array_append array_cat array_length array_position array_remove array_to_json array_to_string json
    json_agg json_array json_array_elements json_array_elements_text json_array_length json_arrayagg
    json_build_array json_build_object json_contains json_contains_path json_each json_each_text json_extract
    json_extract_path json_extract_path_text json_group_array json_group_object json_keys json_length json_object
    json_object_agg json_object_keys json_path_exists json_path_query json_path_query_array json_path_query_first
    json_quote json_set json_strip_nulls json_type json_typeof json_unquote json_valid json_value jsonb jsonb_agg
    jsonb_array jsonb_array_elements jsonb_array_elements_text jsonb_array_length jsonb_build_array
    jsonb_build_object jsonb_each jsonb_each_text jsonb_extract jsonb_extract_path jsonb_extract_path_text
    jsonb_object jsonb_object_agg jsonb_object_keys jsonb_path_exists jsonb_path_query jsonb_path_query_array
    jsonb_path_query_first jsonb_set jsonb_strip_nulls jsonb_typeof regexp_like regexp_match regexp_matches
    regexp_replace regexp_split_to_array regexp_substr
"""
_EXTENSIONS: Final = """
    django_date_extract django_date_trunc django_datetime_cast_date django_datetime_cast_time
    django_datetime_extract django_datetime_trunc django_format_dtdiff django_time_diff django_time_extract
    django_time_trunc django_timestamp_diff st_area st_asbinary st_asewkb st_asgeojson st_astext st_buffer
    st_centroid st_collect st_contains st_coveredby st_covers st_distance st_distancesphere st_dwithin st_extent
    st_geogfromwkb st_geomfromewkb st_geomfromewkt st_geomfromtext st_intersection st_intersects st_length
    st_makeenvelope st_makepoint st_setsrid st_transform st_union st_within st_x st_y
"""

_LISTS: Final = (_KEYWORDS, _TYPES, _AGGREGATES, _NUMBERS, _TEXT, _DATES, _OTHERS, _COLLECTIONS, _EXTENSIONS)
READ_ONLY_CALLS: Final = frozenset(word for words in _LISTS for word in words.split())
