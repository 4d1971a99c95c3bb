/* CRC-32 and CRC-32C of data[at:end] for the compiled kernel. A library call for each record would cost more. */

#include <stdint.h>
#include <string.h>

/* Table k holds the contribution of a byte that k more bytes follow. */
typedef uint32_t CrcTables[16][256];
static CrcTables crc32_tables, crc32c_tables;

static void fill_tables(CrcTables tables, uint32_t polynomial) {
    for (int byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int table = 0; table < 16; table++) {
            for (int bit = 0; bit < 8; bit++)
                crc = (crc >> 1) ^ (polynomial * (crc & 1));
            tables[table][byte] = crc;
        }
    }
}

__attribute__((constructor)) static void fill_all_tables(void) {
    fill_tables(crc32_tables, 0xEDB88320);
    fill_tables(crc32c_tables, 0x82F63B78);
}

static uint32_t update_by_tables(CrcTables tables, uint32_t crc, const uint8_t *data, int64_t at, int64_t end) {
    for (; at + 16 <= end; at += 16) {
        uint32_t mixed = 0;
#pragma GCC unroll 12
        for (int lane = 4; lane < 16; lane++)
            mixed ^= tables[15 - lane][data[at + lane]];
#pragma GCC unroll 4
        for (int lane = 0; lane < 4; lane++)
            mixed ^= tables[15 - lane][(data[at + lane] ^ (crc >> 8 * lane)) & 255];
        crc = mixed;
    }
    for (; at < end; at++)
        crc = (crc >> 8) ^ tables[0][(crc ^ data[at]) & 255];
    return crc;
}

#ifdef __x86_64__
__attribute__((target("sse4.2")))
static uint32_t update_by_instruction(uint32_t crc, const uint8_t *data, int64_t words) {
    for (int64_t number = 0; number < words; number++) {
        uint64_t word;
        memcpy(&word, data + 8 * number, 8);
        crc = (uint32_t)__builtin_ia32_crc32di(crc, word);
    }
    return crc;
}
#endif

static int64_t checksum_crc32(const uint8_t *data, int64_t at, int64_t end) {
    return ~update_by_tables(crc32_tables, 0xFFFFFFFF, data, at, end);
}

static int64_t checksum_crc32c(const uint8_t *data, int64_t at, int64_t end) {
    uint32_t crc = 0xFFFFFFFF;
#ifdef __x86_64__
    if (__builtin_cpu_supports("sse4.2")) {
        int64_t words = (end - at) / 8;
        crc = update_by_instruction(crc, data + at, words);
        at += 8 * words;
    }
#endif
    return ~update_by_tables(crc32c_tables, crc, data, at, end);
}
