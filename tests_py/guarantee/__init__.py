"""An application-level test of the guarantee that no invalidation is lost, on real servers under faults.

writers  ->  change a row in the database, then invalidate it in the cache
readers  ->  read rows through the cache, and record what they got
oracle   ->  a read that begins more than 2 s after an invalidation returned must not give an older row
"""
