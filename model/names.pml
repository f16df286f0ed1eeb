/* names: servers that stand for different nodes over time, and when they get a new name (R2, R6).
 *
 * Three nodes have four servers, and any address may lead to any of them. A server stores a name, the ID of
 * a node, and a record of each node's newest generation. It has a generation of its own if the entry for its ID
 * contains its name. The spare server has no ID at first.
 *
 * In each step, a new client finds three servers at the nodes' addresses, reads them, and makes one write. It
 * knows nothing but their records. servers.pml covers rounds and writes that are late, so here they are atomic.
 *
 * Two servers grant the key if they have different IDs, and neither record supersedes the other server. A server
 * without a generation is never superseded. A restart wait lasts until the lease that was held when it began
 * has ended.
 *
 * With MOVED, the first node's data was moved away from the spare server, whose ID and settings were then
 * deleted. It still has its record, and the same name as the node's present server.
 *
 * Claim:
 *   exclusion   the key is never granted while it is held.
 */

#ifndef GENERATIONS
#define GENERATIONS 2 /* how many may be made */
#endif
#ifndef MOVED
#define MOVED 0
#endif

/* The right rule, and wrong ones. */
#define RIGHT       0 /* a server without a generation is renamed if any entry of its record contains its name */
#define RENAMES_ANY 1 /* so is one with another node's ID and generation, if this node's entry contains its name */
#define ONE_ENTRY   2 /* only the entry of the node at whose address the server is found counts */
#define CANARY      3 /* the right rule, with the claim that no server grants the key after changing nodes */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

/*
 * RENAMES_ANY: renaming a superseded server. Node B moves from server X to Y, and X keeps running. A client
 * finds X at node A's address, and begins a takeover of A. Another client then gives X a new name, which B's
 * old generation does not contain. X now has B's ID but no generation, like a new node, so nothing supersedes
 * it. X and Y both vote as B, and the key has two holders.
 */

#define SPARE 3
#define NONE  3 /* no ID */
#define NAMES 5 /* one server may be renamed */

/* A generation is eight times its number, plus a name. 0 is none. */
#define NAMED(g, s) ((g) != 0 && (g) % 8 == name[s])
#define NEXT(g, s)  ((g) / 8 * 8 + 8 + name[s])
#define MAX(x, y)   ((x) > (y) -> (x) : (y))
#define BIT(n)      (1 << (n))

byte name[4];
byte id[4];
byte records[16]; /* four entries per server, of which the one for NONE stays 0 */
byte names = 4;   /* how many have been used */
byte made;        /* how many generations have been made */
byte held;        /* the servers, as bits, that have granted the present lease */
byte waiting;     /* the servers, as bits, that are in a restart wait */

#define ENTRY(s, n)   records[4 * (s) + (n)]
#define GENERATION(s) (NAMED(ENTRY(s, id[s]), s) -> ENTRY(s, id[s]) : 0)

/* The client of one step finds the server s at the address of node n, and t and u at those of the next two. */
byte n, s, t, u;
bool fits; /* none of them has to be taken for another node */
hidden byte i;

#define NEWEST(k)      MAX(ENTRY(s, k), MAX(ENTRY(t, k), ENTRY(u, k)))
#define IS_OUTDATED(x) (GENERATION(x) != 0 && GENERATION(x) < NEWEST(id[x]))
#define MAY_BE(x, k)   (id[x] == (k) % 3 || id[x] == NONE || IS_OUTDATED(x))
#define IS_EMPTY       (id[s] != n || IS_OUTDATED(s))
#define HAS_NAME(k)    NAMED(ENTRY(s, k), s)

#if VARIANT == RENAMES_ANY
#define NEEDS_NAME (id[s] != n && HAS_NAME(n))
#elif VARIANT == ONE_ENTRY
#define NEEDS_NAME (GENERATION(s) == 0 && HAS_NAME(n))
#else
#define NEEDS_NAME (GENERATION(s) == 0 && (HAS_NAME(0) || HAS_NAME(1) || HAS_NAME(2)))
#endif

inline write() {
  if
  :: NEEDS_NAME && names < NAMES ->
     name[s] = names; names++
  /* It announces the next generation to one node. Later steps spread it. */
  :: !NEEDS_NAME && IS_EMPTY && !NAMED(NEWEST(n), s) && id[t] != n && made < GENERATIONS ->
     ENTRY(t, n) = NEXT(NEWEST(n), s); made++
  :: !NEEDS_NAME && IS_EMPTY && !NAMED(NEWEST(n), s) && id[u] != n && made < GENERATIONS ->
     ENTRY(u, n) = NEXT(NEWEST(n), s); made++
  /* It tells the server about the other nodes' generations. */
  :: !NEEDS_NAME ->
     d_step {
       for (i : 0 .. 2) { ENTRY(s, i) = (i == n || i == id[s] -> ENTRY(s, i) : NEWEST(i)) }
       skip
     }
  /* The server takes over. */
  :: !NEEDS_NAME && IS_EMPTY && NAMED(NEWEST(n), s) && ENTRY(t, n) == NEWEST(n) && ENTRY(u, n) == NEWEST(n) ->
     d_step {
       for (i : 0 .. 2) { ENTRY(s, i) = NEWEST(i) }
       id[s] = n;
       waiting = (held != 0 -> waiting | BIT(s) : 0)
     }
  /* A server with an ID but no generation gets the next one, without a wait. */
  :: !NEEDS_NAME && id[s] == n && GENERATION(s) == 0 && made < GENERATIONS ->
     ENTRY(s, n) = NEXT(NEWEST(n), s); made++
  :: else
  fi
}

#define GRANTS(x, other) (id[x] != NONE && id[x] != id[other] && !((held | waiting) & BIT(x)) && \
                          (GENERATION(x) == 0 || GENERATION(x) >= ENTRY(other, id[x])))
#define HAS_CHANGED(x)   (x != SPARE && id[x] != x)

#define ROUND(x, y) \
  :: d_step { GRANTS(x, y) && GRANTS(y, x) -> \
              assert(held == 0); /* exclusion */ \
              assert(VARIANT != CANARY || !(HAS_CHANGED(x) || HAS_CHANGED(y))); \
              held = BIT(x) | BIT(y) }

#define FINDS(x, y, z) \
  :: d_step { s = x; t = y; u = z; fits = MAY_BE(s, n) && MAY_BE(t, n + 1) && MAY_BE(u, n + 2) }
#define FINDS_FIRST(w, x, y, z) FINDS(w, x, y) FINDS(w, x, z) FINDS(w, y, x) FINDS(w, y, z) FINDS(w, z, x) FINDS(w, z, y)

active proctype world() {
  d_step {
    for (i : 0 .. 3) {
      name[i] = (MOVED && i == SPARE -> 0 : i);
      id[i] = i;
      if
      :: i != SPARE || MOVED -> ENTRY(i, 0) = 8; ENTRY(i, 1) = 9; ENTRY(i, 2) = 10
      :: else
      fi
    }
    skip
  }
end:
  do
  :: atomic {
       if :: n = 0 :: n = 1 :: n = 2 fi;
       if FINDS_FIRST(0, 1, 2, 3) FINDS_FIRST(1, 0, 2, 3) FINDS_FIRST(2, 0, 1, 3) FINDS_FIRST(3, 0, 1, 2) fi;
       if
       :: fits -> write()
       :: else
       fi;
       d_step { n = 0; s = 0; t = 0; u = 0; fits = false }
     }
  ROUND(0, 1) ROUND(0, 2) ROUND(0, 3) ROUND(1, 2) ROUND(1, 3) ROUND(2, 3)
  /* The lease ends. */
  :: d_step { held != 0 -> held = 0; waiting = 0 }
  od
}
